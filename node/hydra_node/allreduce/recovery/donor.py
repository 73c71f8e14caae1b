"""The serving side of catch-up: log entries and snapshots for peers that are behind, while training continues."""

import math
from dataclasses import dataclass

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.events import RequestSnapshot
from hydra_node.allreduce.core.log import CommitPoint, Entry, Log
from hydra_node.allreduce.core.record import ViewRecord

BATCH_BYTES = 4 * 1024 * 1024  # of results in one response, unless a single one is larger
MAX_CHUNK = 1024 * 1024  # bytes of a snapshot in one response
MAX_SNAPSHOTS = 2
FOLLOWER_HEARTBEATS = 10  # of silence, after which a peer is forgotten
READER_HEARTBEATS = 120  # likewise, while it downloads a snapshot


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
    """Serves the `followers`, the peers that are catching up from this member."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self.followers: dict[str, _Follower] = {}
        self._awaiting_snapshot: set[str] = set()

    def on_heartbeat(self, now: float) -> None:
        """Forget the followers that have gone silent."""
        for peer, follower in list(self.followers.items()):
            heartbeats = FOLLOWER_HEARTBEATS if follower.snapshot is None else READER_HEARTBEATS
            if now > follower.seen_at + heartbeats * self._context.options.heartbeat_interval:
                del self.followers[peer]

    def on_peer_down(self, peer: str) -> None:
        self.followers.pop(peer, None)
        self._awaiting_snapshot.discard(peer)

    # entries

    def follow(self, peer: str, now: float) -> None:
        """Subscribe a peer to new entries. It renews the subscription with every heartbeat."""
        follower = self.followers.setdefault(peer, _Follower(now))
        # A reader stays alive by reading. Heartbeats alone must not pin a copy of the whole state in memory.
        if follower.snapshot is None:
            follower.seen_at = now

    def send_entries(self, log: Log, peer: str, height: int, is_member: bool) -> None:
        """Send the entries from `height`, or `Behind` if they were compacted."""
        entries = log.since(height, BATCH_BYTES)
        if not entries and not is_member:
            # Two learners must not mistake each other for the swarm.
            return
        if entries is None:
            self._context.send((peer,), msg.Behind(height=log.height))
            return
        follower = self.followers.get(peer)
        if follower is not None and follower.snapshot is None:
            follower.needed_from = height
            follower.next_height = height + len(entries)
        self._context.send((peer,), msg.Committed(height=log.height, payload=msg.pack_entries(entries)))

    def forward(self, log: Log, entry: Entry) -> None:
        """Send a new entry to the followers that have all earlier ones, and unsubscribe those that now take part."""
        record = entry.record
        # A follower drops an entry that does not extend its log, so sending it to the others would waste the uplink.
        caught_up = [peer for peer, follower in self.followers.items() if follower.next_height == record.height]
        if caught_up:
            self._context.send(caught_up, msg.Committed(height=log.height, payload=msg.pack_entries([entry])))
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
        """Offer `peer` the latest state, after asking the workload for a copy if there is none yet."""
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
        """Offer the state before `step` to the peers that wait for it."""
        # Training went on during the copy, so the proof must be that of the copied step and not of the log's head.
        commit_point = log.commit_point(step) if log is not None else None
        if log is not None and commit_point is not None:
            snapshot = _Snapshot(step, commit_point, state)
            for peer in sorted(self._awaiting_snapshot):
                self._offer(peer, snapshot, log, now)
        self._awaiting_snapshot.clear()

    def on_read(self, peer: str, request: msg.ChunkRequest | msg.StateRelease, now: float) -> None:
        """Send a chunk of the snapshot that `peer` was offered, or let go of that snapshot."""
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
