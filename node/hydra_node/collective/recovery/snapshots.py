"""States that a member keeps for those who fetch them, while its own training goes on."""

from dataclasses import dataclass, field

from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.context import Context
from hydra_node.collective.protocol.log import CommitPoint, Log
from hydra_node.collective.recovery.donor import Donor
from hydra_node.collective.recovery.state_download import MAX_CHUNK

SILENT_BEATS = 120
"""Who has asked for nothing for so long fetches no more."""
MAX_COPIES = 2


@dataclass(slots=True)
class _Copy:
    """The state before `step`, and since when nothing was heard of each of those who fetch it."""

    step: int
    border: CommitPoint
    state: memoryview
    takers: dict[str, float] = field(default_factory=dict)


class Snapshots:
    """One copy of a state, however many fetch it, and only as long as somebody does; copies of two states at most."""

    def __init__(self, context: Context, donor: Donor) -> None:
        self._context = context
        self._donor = donor
        self._copies: dict[int, _Copy] = {}
        self._waiting: dict[str, int] = {}

    def request(self, peer: str, step: int, own: Log, now: float) -> bool:
        """`peer` wants the state before `step`, or the newest; True if the workload must now be asked for it."""
        wanted = own.step if step == msg.ANY_STEP else step
        copy, border = self._copies.get(wanted), own.border(wanted)
        if copy is not None and border is not None and border.head == copy.border.head:
            self._offer(peer, copy, own, now)
            return False
        if wanted != own.step or len(self._copies) >= MAX_COPIES:
            return False
        first = not self._waiting
        self._waiting[peer] = step
        return first

    def keep(self, own: Log | None, step: int, state: memoryview, now: float) -> None:
        """Here is the state before `step`, for all who wait for that one."""
        waiting, self._waiting = self._waiting, {}
        takers = [peer for peer, wanted in sorted(waiting.items()) if wanted in {msg.ANY_STEP, step}]
        border = own.border(step) if own is not None else None
        if own is None or border is None or not takers:
            return
        copy = self._copies[step] = _Copy(step, border, state)
        for peer in takers:
            self._offer(peer, copy, own, now)

    def give(self, peer: str, asked: msg.ChunkRequest, now: float) -> None:
        """Sends a chunk to one that fetches the state."""
        copy = self._copies.get(asked.step)
        if copy is not None and peer in copy.takers and asked.stop - asked.start <= MAX_CHUNK:
            copy.takers[peer] = now
            chunk = msg.Chunk(step=copy.step, start=asked.start, payload=(copy.state[asked.start : asked.stop],))
            self._context.send((peer,), chunk)

    def fetched(self, peer: str, step: int) -> None:
        """`peer` has the state before `step`, or does not want it."""
        copy = self._copies.get(step)
        if copy is not None:
            copy.takers.pop(peer, None)
            if not copy.takers:
                del self._copies[step]

    def gone(self, peer: str) -> None:
        """`peer` fetches nothing any more."""
        self._waiting.pop(peer, None)
        for step in list(self._copies):
            self.fetched(peer, step)

    def beat(self, now: float) -> None:
        """Forgets who has not been heard of for long."""
        silent = now - SILENT_BEATS * self._context.options.beat
        for copy in list(self._copies.values()):
            for peer in [peer for peer, heard in copy.takers.items() if heard < silent]:
                self.fetched(peer, copy.step)

    def _offer(self, peer: str, copy: _Copy, own: Log, now: float) -> None:
        copy.takers[peer] = now
        # what comes after it must still be here when it has arrived
        self._donor.reserve(peer, own, copy.border.height, now)
        proof = msg.pack_entries(own.proof(copy.border))
        self._context.send((peer,), msg.StateOffer(step=copy.step, size=len(copy.state), payload=proof))
