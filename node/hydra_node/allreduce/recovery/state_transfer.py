"""Notices when the workload's state is missing or differs from the log, and downloads a snapshot to replace it."""

import logging
import math
from collections.abc import Iterable
from dataclasses import dataclass, field

import numpy as np

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import Log
from hydra_node.allreduce.errors import CollectiveError
from hydra_node.allreduce.recovery.donor import MAX_CHUNK
from hydra_node.allreduce.recovery.learner import shuffle_peers

log = logging.getLogger(__name__)

SNAPSHOT_TIMEOUT_HEARTBEATS = 20
CHUNK_TIMEOUT_HEARTBEATS = 8
"""Heartbeats without a chunk before requests are retried."""
CHUNKS = 16  # per snapshot, unless they would be smaller than MIN_CHUNK or larger than MAX_CHUNK
MIN_CHUNK = 4 * 1024
WINDOW = 4  # chunks in flight
SNAPSHOT_VECTORS = 24  # weights and two moments in float32, measured in 4-bit vectors


@dataclass(slots=True)
class _Download:
    """The snapshot at the head of `log`, as it arrives in `state`."""

    log: Log
    state: memoryview
    started: float
    active_at: float
    requested_bytes: int = 0
    pending: dict[int, msg.ChunkRequest] = field(default_factory=dict)  # by offset

    def next_requests(self) -> list[msg.ChunkRequest]:
        """Return the requests that fill the window. Even an empty snapshot has one chunk."""
        size = len(self.state)
        length = min(MAX_CHUNK, max(MIN_CHUNK, size // CHUNKS))
        starts = range(self.requested_bytes, max(1, size), length)[: WINDOW - len(self.pending)]
        for start in starts:
            self.pending[start] = msg.ChunkRequest(step=self.log.step, start=start, stop=min(size, start + length))
            self.requested_bytes += length
        return [self.pending[start] for start in starts]


class StateTransfer:
    """Tracks the workload's state and fetches one snapshot at a time; the last took `duration` seconds.

    A snapshot comes from a single donor that was asked for it, so it is clear who is to blame for a bad one.
    """

    def __init__(self, context: Context) -> None:
        self.duration = 0.0
        self._context = context
        self._pending_updates = 0
        self._epoch = 0
        self._committed_digests: dict[int, bytes] = {}
        self._asked: str | None = None  # the donor of the current request
        self._give_up_at = math.inf  # even if chunks still arrive
        self._deadline = -math.inf
        self._timeout = self._min_timeout = SNAPSHOT_TIMEOUT_HEARTBEATS * context.options.heartbeat_interval
        self._peers: tuple[str, ...] = ()
        self._tried: set[str] = set()
        self._download: _Download | None = None
        self._donor: str | None = None  # of the installed snapshot
        self._diverged = self._restore_failed = False

    def begin_update(self) -> None:
        """Record that the workload was asked to apply a step or restore a snapshot."""
        self._pending_updates += 1
        self._context.synced = False

    def finish_update(self, digest: bytes) -> None:
        """Record a completed update and the new state's digest (empty if unknown)."""
        self._pending_updates -= 1
        self._context.synced = self._pending_updates == 0
        self._context.state_digest = digest
        self._restore_failed = False

    def fail_update(self) -> str | None:
        """Record a failed update. Return the snapshot's donor the first time."""
        self._pending_updates -= 1
        self._diverged = self._restore_failed = True
        donor = self._donor
        self._donor = None
        return donor

    def record_digest(self, step: int, digest: bytes) -> None:
        """Record the committed digest of the state before `step`."""
        self._committed_digests[step] = digest

    def check(self, step: int, members: Iterable[str], now: float) -> None:
        """Request a snapshot if the workload is idle and its state before `step` differs from the committed digest."""
        if not self._context.synced:
            return
        self._committed_digests = {known: digest for known, digest in self._committed_digests.items() if known >= step}
        mine, agreed = self._context.state_digest, self._committed_digests.get(step, b"")
        if mine and agreed and mine != agreed:
            log.warning("local state diverged before step %d; fetching a snapshot", step)
            self.resync(members, now)
        if mine and agreed:
            self._context.is_state_confirmed = mine == agreed

    def resync(self, peers: Iterable[str], now: float) -> None:
        """Mark the local state as diverged and request a snapshot from one of `peers`."""
        self._diverged = True
        self.request(peers, now)

    def fetch_first_state(self, peer: str, now: float) -> None:
        """Request a snapshot from `peer` if the workload has no usable state and is not about to get one."""
        if not self._context.synced and not self._pending_updates:
            self._restore_failed = True
            self.resync((peer,), now)

    def change_epoch(self, epoch: int, peer: str, now: float) -> None:
        """Request a snapshot from the peers seen in a newer epoch, resetting the backoff once per epoch."""
        if epoch > self._epoch:
            self._epoch = epoch
            self._peers = ()
            self._deadline = -math.inf
            self._timeout = self._min_timeout
        # Retries need alternatives: the first peer to report the epoch may be a learner, which serves no snapshot.
        self._peers = tuple(dict.fromkeys((*self._peers, peer)))
        self.request(self._peers, now)

    def request(self, peers: Iterable[str], now: float) -> None:
        """Request a snapshot from one of `peers`, rotating donors with exponential backoff.

        Repeated `Behind` messages do not shorten the backoff after an unusable snapshot.
        """
        if now < self._deadline and (self._asked is not None or not self._diverged):
            return
        self._peers = tuple(peer for peer in self._context.others(peers) if peer not in self._context.distrusted)
        if not self._peers:
            return
        self._deadline = now + self._timeout
        grace = self._context.options.grace
        if grace:
            # Otherwise a donor could keep a rival from earning by sending one chunk just before each timeout.
            backoff = self._timeout / self._min_timeout
            self._give_up_at = self._deadline + SNAPSHOT_VECTORS * grace * backoff
        self._timeout *= 2
        self._end_download()
        if self._tried >= set(self._peers):
            self._tried.clear()
        donor = shuffle_peers(self._context.me, set(self._peers) - self._tried, int(now))[0]
        self._tried.add(donor)
        self._asked = donor
        self._context.send((donor,), msg.StateRequest())

    def on_heartbeat(self, members: Iterable[str], now: float) -> None:
        """Repeat a request that has timed out, also with the current `members`, or the requests for overdue chunks."""
        download = self._download
        patience = CHUNK_TIMEOUT_HEARTBEATS * self._context.options.heartbeat_interval
        if (self._asked is not None or self._restore_failed) and now >= self._deadline:
            self.request(dict.fromkeys((*self._peers, *members)) if self._restore_failed else self._peers, now)
        elif download is not None and now >= download.active_at + patience:
            download.active_at = now
            self._tell_donor(*download.pending.values())

    def on_offer(self, sender: str, offer: msg.StateOffer, local_log: Log, now: float) -> None:
        """Start to download a snapshot if it was requested and is usable. Otherwise release it."""
        if sender == self._asked and self._download is None:
            self._begin_download(sender, offer, local_log, now)
        if sender != self._asked or self._download is None:
            self._context.send((sender,), msg.StateRelease(step=offer.step))

    def _begin_download(self, donor: str, offer: msg.StateOffer, local_log: Log, now: float) -> None:
        try:
            offered = self._context.log_from_proof(msg.unpack_entries(offer.payload))
            state = np.empty(offer.size, np.uint8).data
        except (CollectiveError, MemoryError, ValueError) as error:
            self._reject(donor, str(error))
            return
        if offered.genesis != local_log.genesis or offered.step != offer.step:
            return
        if self._select_log(offered, local_log) is None:
            self._asked = None
            return
        self._download = _Download(offered, state, started=now, active_at=now)
        self._tell_donor(*self._download.next_requests())

    def on_chunk(self, sender: str, chunk: msg.Chunk, local_log: Log, now: float) -> tuple[Log, memoryview] | None:
        """Store a chunk. After the last, return the log to continue with (the local one if it matches) and the state.

        Return None if one step was committed meanwhile; the snapshot is requested again if still needed. If a transfer
        spans several steps, none can ever arrive in time, so the member rolls back and replays the log.
        """
        download = self._download
        if download is None or sender != self._asked or chunk.step != download.log.step:
            return None
        request = download.pending.pop(chunk.start, None)
        if request is None:
            return None
        if len(chunk.payload[0]) != request.stop - request.start:
            self._reject(sender, "a chunk has the wrong length")
            return None
        download.state[request.start : request.stop] = chunk.payload[0]
        download.active_at = now
        self._deadline = min(now + self._timeout, self._give_up_at)
        self._tell_donor(*download.next_requests())
        if download.pending:
            return None

        self._end_download()
        self._asked = None
        self.duration = now - download.started
        selected = self._select_log(download.log, local_log)
        if selected is None:
            return None
        self._donor = sender
        self._context.is_state_confirmed = self._diverged = False
        self._deadline = -math.inf
        self._timeout = self._min_timeout
        return selected, download.state

    def on_peer_down(self, peer: str) -> None:
        """If `peer` was sending a snapshot, ask another donor at the next heartbeat."""
        if self._download is not None and peer == self._asked:
            self._deadline = -math.inf

    def _reject(self, donor: str, reason: str) -> None:
        log.warning("rejected a snapshot from %s: %s", donor, reason)
        self._context.distrusted.add(donor)
        self._end_download()
        self._deadline = -math.inf

    def _end_download(self) -> None:
        if self._download is not None:
            self._tell_donor(msg.StateRelease(step=self._download.log.step))
            self._download = None

    def _tell_donor(self, *messages: msg.Message) -> None:
        assert self._asked is not None
        for message in messages:
            self._context.send((self._asked,), message)

    def _select_log(self, offered: Log, local_log: Log) -> Log | None:
        """Return the log to continue with after installing a snapshot, or None if the snapshot is unusable."""
        mine = local_log.commit_point(offered.step)
        if mine is None or mine.head != offered.head:
            return offered if (offered.view.epoch, offered.height) > (local_log.view.epoch, local_log.height) else None
        if not self._diverged:
            # A peer merely claimed that this member is behind: keep the locally computed state.
            return None
        lag = local_log.step - offered.step
        if lag == 1 and not self._restore_failed:
            return None
        return local_log if lag == 0 else offered
