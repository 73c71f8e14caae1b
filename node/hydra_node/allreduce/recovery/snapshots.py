"""Snapshots that a donor serves while it continues training."""

from dataclasses import dataclass, field

from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.log import CommitPoint, Log
from hydra_node.allreduce.recovery.donor import Donor
from hydra_node.allreduce.recovery.state_download import MAX_CHUNK

READER_TIMEOUT_HEARTBEATS = 120
"""Heartbeats without a request before a reader is dropped."""
MAX_SNAPSHOTS = 2


@dataclass(slots=True)
class _Snapshot:
    """The state before `step`, and the time of each reader's last request."""

    step: int
    commit_point: CommitPoint
    state: memoryview
    readers: dict[str, float] = field(default_factory=dict)


class Snapshots:
    """Holds at most two snapshots, each shared by its readers and freed when the last one finishes."""

    def __init__(self, context: Context, donor: Donor) -> None:
        self._context = context
        self._donor = donor
        self._snapshots: dict[int, _Snapshot] = {}
        self._waiting: dict[str, int] = {}

    def request(self, peer: str, step: int, log: Log, now: float) -> bool:
        """Handle a snapshot request and return whether the workload must take a new snapshot."""
        wanted = log.step if step == msg.ANY_STEP else step
        snapshot, commit_point = self._snapshots.get(wanted), log.commit_point(wanted)
        if snapshot is not None and commit_point is not None and commit_point.head == snapshot.commit_point.head:
            self._offer(peer, snapshot, log, now)
            return False
        if wanted != log.step or len(self._snapshots) >= MAX_SNAPSHOTS:
            return False
        first = not self._waiting
        self._waiting[peer] = step
        return first

    def store(self, log: Log | None, step: int, state: memoryview, now: float) -> None:
        """Store the state before `step` and offer it to the peers waiting for it."""
        waiting, self._waiting = self._waiting, {}
        readers = [peer for peer, wanted in sorted(waiting.items()) if wanted in {msg.ANY_STEP, step}]
        commit_point = log.commit_point(step) if log is not None else None
        if log is None or commit_point is None or not readers:
            return
        snapshot = self._snapshots[step] = _Snapshot(step, commit_point, state)
        for peer in readers:
            self._offer(peer, snapshot, log, now)

    def send_chunk(self, peer: str, request: msg.ChunkRequest, now: float) -> None:
        snapshot = self._snapshots.get(request.step)
        if snapshot is not None and peer in snapshot.readers and request.stop - request.start <= MAX_CHUNK:
            snapshot.readers[peer] = now
            self._donor.renew(peer, now)
            data = snapshot.state[request.start : request.stop]
            self._context.send((peer,), msg.Chunk(step=snapshot.step, start=request.start, payload=(data,)))

    def release(self, peer: str, step: int) -> None:
        """Remove `peer` as a reader, and free the snapshot if it was the last."""
        snapshot = self._snapshots.get(step)
        if snapshot is not None:
            snapshot.readers.pop(peer, None)
            if not snapshot.readers:
                del self._snapshots[step]

    def on_peer_down(self, peer: str) -> None:
        self._waiting.pop(peer, None)
        for step in list(self._snapshots):
            self.release(peer, step)

    def on_heartbeat(self, now: float) -> None:
        """Expire idle readers."""
        cutoff = now - READER_TIMEOUT_HEARTBEATS * self._context.options.heartbeat_interval
        for snapshot in list(self._snapshots.values()):
            for peer in [peer for peer, seen_at in snapshot.readers.items() if seen_at < cutoff]:
                self.release(peer, snapshot.step)

    def _offer(self, peer: str, snapshot: _Snapshot, log: Log, now: float) -> None:
        snapshot.readers[peer] = now
        # The subsequent entries must outlast the download.
        self._donor.reserve(peer, log, snapshot.commit_point.height, now)
        proof = msg.pack_entries(log.proof(snapshot.commit_point))
        self._context.send((peer,), msg.StateOffer(step=snapshot.step, size=len(snapshot.state), payload=proof))
