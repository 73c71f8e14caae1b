"""Both sides of bringing a member up to date whose training state is missing, has diverged, or is too old.

`Donor` serves log entries and snapshots while training continues, and `StateTransfer` receives a snapshot.

The member downloads a *snapshot* of the state from one peer, its *donor*, so it is clear who is to blame for a bad one:

    _Idle --request--> _Requested --usable offer--> _Downloading --last chunk--> _Idle

When the `_RetryTimer` expires, the next donor is asked. It expires early if the donor goes down during the download,
sends something invalid, or offers more than fits in memory. An aborted download returns to `_Requested`, and an offer
that `_select_log` declines returns to `_Idle`.
"""

import hashlib
import itertools
import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import RequestSnapshot
from hydra_node.allreduce.core.log import CommitPoint, Entry, Log
from hydra_node.allreduce.core.record import ViewRecord
from hydra_node.allreduce.errors import CollectiveError
from hydra_node.allreduce.options import HOME_LINK_SPEED, CollectiveOptions

log = logging.getLogger(__name__)


BATCH_BYTES = 4 * 1024 * 1024  # of results in one response, unless a single one is larger
MAX_CHUNK = 1024 * 1024  # bytes of a snapshot in one response
MAX_SNAPSHOTS = 2
STATE_BYTES_PER_PARAMETER = 12  # the weight and two moments, in float32
FOLLOWER_HEARTBEATS = 10  # silent heartbeats after which a peer is forgotten
READER_HEARTBEATS = 120  # silent heartbeats after which a peer that downloads a snapshot is forgotten


@dataclass(frozen=True, slots=True, eq=False)
class _Snapshot:
    """The state before `step`. Its readers share it, and it is freed with the last of them."""

    step: int
    commit_point: CommitPoint
    state: memoryview


@dataclass(slots=True)
class _Follower:
    seen_at: float
    needed_from: float = math.inf  # the log retains the entries from this height
    next_height: int | None = None  # of the first entry that it was not sent
    snapshot: _Snapshot | None = None


class Donor:
    """Serves log entries and snapshots of the training state to the `followers`, the peers that are catching up."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.followers: dict[str, _Follower] = {}
        self._awaiting_snapshot: set[str] = set()

    def on_heartbeat(self, now: float) -> None:
        """Stop serving the peers that have gone silent while catching up, which frees the snapshots that they held."""
        for peer, follower in list(self.followers.items()):
            heartbeats = FOLLOWER_HEARTBEATS if follower.snapshot is None else READER_HEARTBEATS
            if now > follower.seen_at + heartbeats * self._context.options.heartbeat_interval:
                del self.followers[peer]

    def on_peer_down(self, peer: str) -> None:
        """Stop serving log entries or a snapshot to a disconnected peer."""
        self.followers.pop(peer, None)
        self._awaiting_snapshot.discard(peer)

    # entries

    def follow(self, peer: str, now: float) -> None:
        """Subscribe a peer that is catching up to new log entries. It renews the subscription with every heartbeat."""
        follower = self.followers.setdefault(peer, _Follower(now))
        # A reader stays alive by reading. Heartbeats alone must not pin a copy of the whole state in memory.
        if follower.snapshot is None:
            follower.seen_at = now

    def send_entries(self, log: Log, peer: str, height: int, is_member: bool) -> None:
        """Send `peer` a batch of log entries from index `height` on, or tell it that it should take a snapshot instead.

        Unless this peer `is_member` of the swarm, it answers only if it has entries to send.
        """
        entries = log.since(height, BATCH_BYTES)
        if not entries and not is_member:
            # Two learners must not mistake each other for the swarm.
            return
        follower = self.followers.get(peer)
        is_newcomer = follower is not None and height < follower.needed_from
        if entries is None or (entries and is_newcomer and is_member and self._is_snapshot_smaller(log, entries[0])):
            self._context.send((peer,), msg.Behind(height=log.height))
            return
        batch = msg.first_batch(entries)
        if follower is not None and follower.snapshot is None:
            follower.needed_from = height
            follower.next_height = height + len(batch)
        self._context.send((peer,), msg.CommittedEntries(height=log.height, payload=msg.pack_entries(batch)))

    def _is_snapshot_smaller(self, log: Log, first: Entry) -> bool:
        """Return whether the results from the entry `first` onward take clearly longer to send than the state."""
        backlog_bytes = (log.step - first.record.step) * self._context.result_bytes(log)
        return backlog_bytes > BATCH_BYTES + STATE_BYTES_PER_PARAMETER * log.size

    def forward(self, log: Log, entry: Entry) -> None:
        """Send a newly committed log entry to the peers that are catching up from this one and have all earlier
        entries.

        A peer that has finished catching up and takes part in the swarm is no longer served afterwards.
        """
        record = entry.record
        # A follower drops an entry that does not extend its log, so sending it to the others would waste the uplink.
        caught_up = [peer for peer, follower in self.followers.items() if follower.next_height == record.height]
        if not isinstance(record, ViewRecord):
            # One that has just taken part in its first step has the result already.
            caught_up = [peer for peer in caught_up if peer not in record.contributors]
        if caught_up:
            self._context.send(caught_up, msg.CommittedEntries(height=log.height, payload=msg.pack_entries([entry])))
        # A diverged member does not contribute until it has installed its snapshot.
        active = log.view.members if isinstance(record, ViewRecord) else record.contributors
        for peer, follower in list(self.followers.items()):
            if peer in caught_up:
                follower.next_height = log.height
            if peer in active and follower.snapshot is None:
                del self.followers[peer]
        log.needed_from = min((follower.needed_from for follower in self.followers.values()), default=math.inf)

    # snapshots

    def request_snapshot(self, peer: str, log: Log, now: float) -> None:
        """Offer `peer` a snapshot of the latest training state. If none is held yet, first ask the workload for one."""
        held = {follower.snapshot for follower in self.followers.values() if follower.snapshot is not None}
        # The step alone does not identify a snapshot: a takeover gives the same step another commit point.
        latest = next((each for each in held if each.commit_point is log.commit_point(log.step)), None)
        if latest is not None:
            self._offer(peer, latest, log, now)
        # At the limit, the request goes unanswered and its sender retries. Evicting a snapshot instead would let
        # learners abort each other's downloads forever.
        elif len(held) < MAX_SNAPSHOTS:
            if not self._awaiting_snapshot:
                self._context.actions.append(RequestSnapshot())
            self._awaiting_snapshot.add(peer)

    def on_snapshot_taken(self, log: Log | None, step: int, state: memoryview, now: float) -> None:
        """Offer the serialized training `state` from before `step` to the peers that have asked for a snapshot."""
        # Training went on during the copy, so the proof must be that of the copied step and not of the latest step.
        commit_point = log.commit_point(step) if log is not None else None
        if log is not None and commit_point is not None:
            snapshot = _Snapshot(step, commit_point, state)
            for peer in sorted(self._awaiting_snapshot):
                self._offer(peer, snapshot, log, now)
        self._awaiting_snapshot.clear()

    def on_read(self, peer: str, request: msg.ChunkRequest | msg.StateRelease, now: float) -> None:
        """Send `peer` the requested bytes of the snapshot that it was offered, or free that snapshot if it is done."""
        follower = self.followers.get(peer)
        if follower is None or follower.snapshot is None or follower.snapshot.step != request.step:
            return
        follower.seen_at = now
        if isinstance(request, msg.StateRelease):
            follower.snapshot = None
        elif request.stop - request.start <= MAX_CHUNK:
            data = follower.snapshot.state[request.start : request.stop]
            self._context.send((peer,), msg.Chunk(step=request.step, start=request.start, payload=(data,)))

    def _offer(self, peer: str, snapshot: _Snapshot, log: Log, now: float) -> None:
        # The entries that follow the snapshot must outlast its download.
        height = snapshot.commit_point.height
        self.followers[peer] = _Follower(now, height, snapshot=snapshot)
        log.needed_from = min(log.needed_from, height)
        proof = msg.pack_entries(log.proof(snapshot.commit_point))
        self._context.send((peer,), msg.StateOffer(step=snapshot.step, size=len(snapshot.state), payload=proof))


SNAPSHOT_TIMEOUT_HEARTBEATS = 20
CHUNK_TIMEOUT_HEARTBEATS = 8
"""The heartbeats without any bytes of a snapshot after which the open requests for them are repeated."""
CHUNKS = 16  # per snapshot, unless they would be smaller than MIN_CHUNK or larger than MAX_CHUNK
MIN_CHUNK = 4 * 1024
CHUNKS_IN_FLIGHT = 4  # chunks in flight
SNAPSHOT_VECTORS = 24  # weights and two moments in float32, measured in 4-bit vectors


class _Idle:
    """No snapshot is expected."""


@dataclass(slots=True)
class _Requested:
    """A donor has been asked, and has yet to make a usable offer."""

    donor: str


@dataclass(slots=True)
class _Downloading:
    """The snapshot at the end of `log`, as it arrives in `state`."""

    donor: str
    log: Log
    state: memoryview
    started: float
    active_at: float
    requested_bytes: int = 0
    pending: dict[int, msg.ChunkRequest] = field(default_factory=dict)  # by offset

    def next_requests(self) -> list[msg.ChunkRequest]:
        """Return the requests that bring the chunks in flight up to their limit.

        Even an empty snapshot has one chunk.
        """
        size = len(self.state)
        length = min(MAX_CHUNK, max(MIN_CHUNK, size // CHUNKS))
        starts = range(self.requested_bytes, max(1, size), length)[: CHUNKS_IN_FLIGHT - len(self.pending)]
        for start in starts:
            self.pending[start] = msg.ChunkRequest(step=self.log.step, start=start, stop=min(size, start + length))
            self.requested_bytes += length
        return [self.pending[start] for start in starts]


class _RetryTimer:
    """Limits how long one donor may take. Each request gets twice the time of the one before."""

    def __init__(self, options: CollectiveOptions) -> None:
        self._grace = options.grace
        self._timeout = self._min_timeout = SNAPSHOT_TIMEOUT_HEARTBEATS * options.heartbeat_interval
        self._deadline: float | None = None
        self._give_up_at = math.inf  # even if chunks still arrive

    def is_running(self, now: float) -> bool:
        return self._deadline is not None and now < self._deadline

    def start(self, now: float) -> None:
        self._deadline = now + self._timeout
        if self._grace:
            # Otherwise a donor could keep a rival from earning by sending one chunk just before each timeout.
            backoff = self._timeout / self._min_timeout
            self._give_up_at = self._deadline + SNAPSHOT_VECTORS * self._grace * backoff
        self._timeout *= 2

    def extend(self, now: float) -> None:
        self._deadline = min(now + self._timeout, self._give_up_at)

    def expire(self) -> None:
        self._deadline = None

    def reset(self) -> None:
        self.expire()
        self._timeout = self._min_timeout


class StateTransfer:
    """Notices when this peer's training state is missing or differs from the swarm's, and downloads a snapshot of it.

    It downloads from one peer at a time, and tries another after a timeout or an invalid snapshot.
    """

    def __init__(self, context: Context) -> None:
        self.duration = 0.0  # of the last download, in seconds
        self.is_state_confirmed = True  # false from a snapshot until a committed step names the same state
        self.distrusted: set[str] = set()  # donors that served invalid entries or snapshots
        self._context = context
        self._phase: _Idle | _Requested | _Downloading = _Idle()
        self._timer = _RetryTimer(context.options)
        self._epoch = 0
        self._peers: tuple[str, ...] = ()  # the possible donors
        self._tried: set[str] = set()
        self._pending_updates = 0
        self._committed_digests: dict[int, bytes] = {}  # by step
        self._installed_from: str | None = None  # the donor to blame if the workload cannot restore its snapshot
        self._needs_snapshot = False  # the state is known to be wrong, until a replacement is downloaded
        self._lacks_state = False  # the workload has nothing to train on, until an update succeeds

    @property
    def is_idle(self) -> bool:
        """Whether no snapshot of the training state is being requested or downloaded."""
        return isinstance(self._phase, _Idle)

    def outgrown_snapshot(self, donor_height: int) -> Log | None:
        """Detect that training is outrunning the download of a snapshot of the training state.

        That is the case once the averaged gradients of the steps since the snapshot have at least as many bytes as the
        snapshot, and as one batch of log entries. The caller then asks the leader to pause.

        Args:
            donor_height: The current number of entries in the swarm's log.

        Returns:
            The log as of the snapshot, which tells who the leader is. None if the download keeps up, or none is
            running.
        """
        download = self._phase
        if not isinstance(download, _Downloading):
            return None
        backlog_bytes = (donor_height - download.log.height) * self._context.result_bytes(download.log)
        return download.log if backlog_bytes >= max(BATCH_BYTES, len(download.state)) else None

    def begin_update(self) -> None:
        """Note that the workload was asked to apply a step or load a snapshot, so its state lags behind the log."""
        self._pending_updates += 1
        self._context.synced = False

    def finish_update(self, digest: bytes) -> None:
        """Note that the workload has applied a step or loaded a snapshot. `digest` is its new state's, or empty."""
        self._pending_updates -= 1
        # A member that catches up queues several steps. Until the last is applied, its state is older than its log.
        self._context.synced = self._pending_updates == 0
        self._context.state_digest = digest
        self._lacks_state = False

    def fail_update(self) -> str | None:
        """Note that the workload could not load a snapshot, or apply a step after it, and now has no usable state.

        Returns:
            The ID of the peer that served the snapshot, so that the caller can blame it. Only the first failure after a
            snapshot returns it. The steps that were queued behind that failure fail too, and return None.
        """
        self._pending_updates -= 1
        self._needs_snapshot = self._lacks_state = True
        # The steps that were queued behind a failed restore fail too, and end up here as well.
        donor = self._installed_from
        self._installed_from = None
        return donor

    def record_digest(self, step: int, digest: bytes) -> None:
        """Remember the digest that the log gives for the training state before `step`, for `check` to compare with."""
        self._committed_digests[step] = digest

    def check(self, step: int, members: Iterable[str], now: float) -> None:
        """Request a snapshot from one of `members` if the local training state before `step` differs from the log's.

        Nothing is compared while the workload still has updates to apply.
        """
        # With updates pending, the digest is that of an earlier step, and would look like a divergence.
        if not self._context.synced:
            return
        self._committed_digests = {known: digest for known, digest in self._committed_digests.items() if known >= step}
        mine, agreed = self._context.state_digest, self._committed_digests.get(step, b"")
        if mine and agreed and mine != agreed:
            log.warning("local state diverged before step %d; fetching a snapshot", step)
            self.resync(members, now)
        if mine and agreed:
            self.is_state_confirmed = mine == agreed

    def resync(self, peers: Iterable[str], now: float) -> None:
        """Mark the local training state as wrong, and request a snapshot from one of `peers`."""
        self._needs_snapshot = True
        self.request(peers, now)

    def fetch_first_state(self, peer: str, now: float) -> None:
        """Request a snapshot from `peer` if the workload has no usable training state and is not about to get one."""
        if not self._context.synced and not self._pending_updates:
            self._lacks_state = True
            self.resync((peer,), now)

    def change_epoch(self, epoch: int, peer: str, now: float) -> None:
        """Request a snapshot of the training state, because `peer` shows that the swarm was restarted without this
        member.

        `epoch` is the number of that restart. The first call for a new epoch sends the request at once, and later calls
        respect the growing delay between requests.
        """
        if epoch > self._epoch:
            self._epoch = epoch
            self._peers = ()
            self._timer.reset()
        # Retries need alternatives: the first peer to report the epoch may be a learner, which serves no snapshot.
        self._peers = tuple(dict.fromkeys((*self._peers, peer)))
        self.request(self._peers, now)

    def request(self, peers: Iterable[str], now: float) -> None:
        """Request a snapshot of the training state from one of `peers`, unless an earlier request is still running.

        The peers are asked in turn, and the timeout doubles with each request. After an offered snapshot was declined,
        the next request still waits for that timeout, unless the local state is known to be wrong.
        """
        is_urgent = self._needs_snapshot and isinstance(self._phase, _Idle)
        if self._timer.is_running(now) and not is_urgent:
            return
        self._peers = tuple(peer for peer in self._context.others(peers) if peer not in self.distrusted)
        if not self._peers:
            return
        self._timer.start(now)
        self._end_download()
        # Every peer gets a turn before any gets a second, so a faulty donor cannot be drawn again and again.
        if self._tried >= set(self._peers):
            self._tried.clear()
        donor = shuffle_peers(self._context.me, set(self._peers) - self._tried, int(now))[0]
        self._tried.add(donor)
        self._phase = _Requested(donor)
        self._context.send((donor,), msg.StateRequest())

    def on_heartbeat(self, members: Iterable[str], now: float) -> None:
        """Retry whatever is overdue in the download of a snapshot of the training state.

        If the whole request has timed out, another peer is asked. If only chunks are overdue, they are requested again.
        A peer without any training state may also ask the swarm's current `members`.
        """
        phase = self._phase
        patience = CHUNK_TIMEOUT_HEARTBEATS * self._context.options.heartbeat_interval
        is_waiting = self._lacks_state or not isinstance(phase, _Idle)
        if is_waiting and not self._timer.is_running(now):
            self.request(dict.fromkeys((*self._peers, *members)) if self._lacks_state else self._peers, now)
        elif isinstance(phase, _Downloading):
            # The requested chunks take this long on a slow link. Asking again any sooner would congest it with copies.
            pending_seconds = sum(request.stop - request.start for request in phase.pending.values()) / HOME_LINK_SPEED
            if now >= phase.active_at + max(patience, pending_seconds):
                phase.active_at = now
                self._send(phase.donor, *phase.pending.values())

    def on_offer(self, sender: str, offer: msg.StateOffer, local_log: Log, now: float) -> None:
        """Start to download an offered snapshot if it was requested and is usable.

        Otherwise tell the sender to free it.
        """
        # An offer makes this member allocate as much memory as it names, so only the chosen donor may make one.
        if self._phase == _Requested(sender) and sender not in self.distrusted:
            self._begin_download(sender, offer, local_log, now)
        # The donor would otherwise hold its copy of the state until a timeout, and it has room for only a few.
        if self._download_from(sender) is None:
            self._context.send((sender,), msg.StateRelease(step=offer.step))

    def _begin_download(self, donor: str, offer: msg.StateOffer, local_log: Log, now: float) -> None:
        try:
            # The proof shows only the position in the log. The bytes remain the donor's word until `check` finds their
            # digest in a committed step.
            proof = (Entry(each.record, each.commit_proof) for each, _ in msg.read_entries(offer.payload))
            genesis = list(itertools.islice(proof, 1))
            offered = self._context.log_from_proof(genesis)
            if offered.genesis == local_log.genesis:  # the donor alone can sign any length of another log
                offered = self._context.log_from_proof(itertools.chain(genesis, proof))
            state = np.empty(offer.size, np.uint8).data
        except MemoryError:
            # Probably this machine's fault. But only the donor vouches for the size, so another one is tried.
            log.warning("not enough local memory for the snapshot of %d bytes that %s offers", offer.size, donor)
            self._exclude(donor)
            return
        except (CollectiveError, ValueError) as error:
            self._reject(donor, str(error))
            return
        if offered.genesis != local_log.genesis or offered.step != offer.step:
            log.debug("ignoring a snapshot from %s: its proof is for another log or step", donor)
            return
        if self._select_log(offered, local_log) is None:
            self._phase = _Idle()
            return
        self._phase = _Downloading(donor, offered, state, started=now, active_at=now)
        self._timer.extend(now)
        self._send(donor, *self._phase.next_requests())

    def on_chunk(self, sender: str, chunk: msg.Chunk, local_log: Log, now: float) -> tuple[Log, memoryview] | None:
        """Store received bytes of the snapshot that is downloading, and request the next ones.

        Returns:
            After the last chunk, the log to continue with and the serialized training state. None before that, and if
            the snapshot has become useless meanwhile.
        """
        download = self._download_from(sender)
        if download is None or chunk.step != download.log.step:
            return None
        # Overdue chunks are requested again, so an honest donor may send one twice.
        request = download.pending.pop(chunk.start, None)
        if request is None:
            return None
        if len(chunk.payload[0]) != request.stop - request.start:
            self._reject(sender, "a chunk has the wrong length")
            return None
        download.state[request.start : request.stop] = chunk.payload[0]
        download.active_at = now
        self._timer.extend(now)
        self._send(sender, *download.next_requests())
        if download.pending:
            return None

        self._end_download()
        self._phase = _Idle()
        self.duration = now - download.started
        # Decide again, because the local log may have grown during the download.
        selected = self._select_log(download.log, local_log)
        if selected is None:
            return None
        self._installed_from = sender
        self.is_state_confirmed = self._needs_snapshot = False
        self._timer.reset()
        return selected, download.state

    def on_peer_down(self, peer: str) -> None:
        """If the disconnected `peer` was sending a snapshot, ask another peer for one at the next heartbeat."""
        if self._download_from(peer) is not None:
            self._timer.expire()

    def _download_from(self, peer: str) -> _Downloading | None:
        return self._phase if isinstance(self._phase, _Downloading) and self._phase.donor == peer else None

    def _reject(self, donor: str, reason: str) -> None:
        log.warning("rejected a snapshot from %s: %s", donor, reason)
        self._exclude(donor)

    def _exclude(self, donor: str) -> None:
        self.distrusted.add(donor)
        self._end_download()
        self._timer.expire()

    def _end_download(self) -> None:
        if isinstance(self._phase, _Downloading):
            self._send(self._phase.donor, msg.StateRelease(step=self._phase.log.step))
            self._phase = _Requested(self._phase.donor)

    def _send(self, donor: str, *messages: msg.Message) -> None:
        for message in messages:
            self._context.send((donor,), message)

    def _select_log(self, offered: Log, local_log: Log) -> Log | None:
        """Return the log to continue with after installing a snapshot, or None to decline the snapshot.

        A snapshot that is not on the local log must be ahead of it. One that is on it is taken only if the local state
        needs replacing, and then its age decides:

        - Current: keep the local log.
        - One step old: decline it, since a retry may arrive in time. A member without a state rolls back instead.
        - Older: no retry would arrive in time, so roll back to the offered log and replay the later steps.
        """
        mine = local_log.commit_point(offered.step)
        if mine is None or mine.last_digest != offered.last_digest:
            return offered if (offered.view.epoch, offered.height) > (local_log.view.epoch, local_log.height) else None
        if not self._needs_snapshot:
            # A peer merely claimed that this member is behind: keep the locally computed state.
            return None
        lag = local_log.step - offered.step
        if lag == 1 and not self._lacks_state:
            return None
        return local_log if lag == 0 else offered


def shuffle_peers(me: str, peers: Iterable[str], salt: int = 0) -> list[str]:
    """Return `peers` in a pseudorandom order that depends only on this peer's ID `me` and on `salt`.

    Peers that catch up thus choose different sources, and a simulation stays reproducible.
    """
    return sorted(peers, key=lambda peer: hashlib.sha256(f"{me} {salt} {peer}".encode()).digest())
