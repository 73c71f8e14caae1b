"""Give the buffers of a GPU's launches their addresses in one arena, and find which launches may overlap in time.

A small launch occupies only a few of a GPU's processors, and an adapter has a dozen such launches for each large one.
The launches are therefore dealt to a few *strands*, which run side by side and wait for each other only where one needs
the other's result or memory.
"""

import bisect
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from hydra_node.compute.exact.execution import DeviceError
from hydra_node.compute.exact.fused.instructions import ceil_div
from hydra_node.compute.exact.fused.planner import Arena
from hydra_node.compute.exact.gpu.launches import Buffer, BufferOrigin, Launch, read_by, written_by

ALIGNMENT = 128
"""The bytes of a GPU's cache line, at a multiple of which each buffer begins."""
STRANDS = 4
_SMALL_BYTES = 1 << 23
_REST = 32  # launches for which a small buffer is not reused, because its next user would have to wait for its last


@dataclass(frozen=True)
class Placement:
    """Where the buffers of a plan lie, and in which order its launches must run.

    Attributes:
        offsets: The first byte of each buffer in the arena. Frozen inputs have memory of their own.
        nbytes: The size of the arena.
        frozen: The buffers of the frozen inputs that some launch reads.
        inputs: The buffers of the inputs that change, in the order of their offsets.
        outputs: The buffers of the outputs, likewise. They lie side by side.
        dependencies: For each launch, the indices of the earlier launches for which it must wait.
    """

    offsets: Mapping[Buffer, int]
    nbytes: int
    frozen: Sequence[Buffer]
    inputs: Sequence[Buffer]
    outputs: Sequence[Buffer]
    dependencies: Sequence[Sequence[int]]


def aligned(nbytes: int) -> int:
    """Return the bytes that a buffer takes in an arena, with the padding before the next one."""
    return ceil_div(nbytes, ALIGNMENT) * ALIGNMENT


def place(launches: Sequence[Launch]) -> Placement:
    """Lay out the buffers of some launches, of which the temporary ones share memory, and order the launches.

    Raises:
        DeviceError: A launch reads a buffer too early, which no test of a single kernel would notice.
    """
    uses = [(read_by(launch), written_by(launch)) for launch in launches]
    _check_order(uses)
    last_use = {buffer: number for number, (read, written) in enumerate(uses) for buffer in (*read, *written)}
    # With the trained weights first, all graphs of a model have them in the same place, and need them copied only once.
    named = sorted(last_use, key=lambda buffer: (not buffer.name.startswith("state/"), buffer.name))
    inputs, outputs = (
        [each for each in named if each.origin is origin] for origin in (BufferOrigin.INPUT, BufferOrigin.OUTPUT)
    )
    arena = Arena()
    offsets = {buffer: arena.allocate(aligned(buffer.nbytes)) for buffer in (*inputs, *outputs)}

    expiring = defaultdict(list)
    for buffer, number in last_use.items():
        if buffer.origin is BufferOrigin.TEMPORARY:
            expiring[number + (_REST if buffer.nbytes <= _SMALL_BYTES else 0)].append(buffer)
    tenants, strands = _Tenants(), _Strands()
    writers: dict[Buffer, set[int]] = defaultdict(set)
    users: dict[Buffer, set[int]] = defaultdict(set)
    predecessors: dict[Buffer, set[int]] = defaultdict(set)  # the users of what was in a buffer's memory before
    for number, (read, written) in enumerate(uses):
        for buffer in written:
            if buffer not in offsets:
                offsets[buffer] = arena.allocate(aligned(buffer.nbytes))
                replaced = tenants.move_in(buffer, offsets[buffer])
                predecessors[buffer] = strands.latest(user for each in replaced for user in users[each])
        # The launches that write one buffer write different parts of it, unless they also read it.
        needed = {each for buffer in read for each in writers[buffer]}
        strands.add(needed.union(*(predecessors[buffer] for buffer in written)))
        for buffer in (*read, *written):
            users[buffer] = strands.latest([*users[buffer], number])
        for buffer in written:
            writers[buffer] = strands.latest([*writers[buffer], number])
        for buffer in expiring.pop(number, ()):
            arena.free(offsets[buffer])
    frozen = [buffer for buffer in named if buffer.origin is BufferOrigin.FROZEN]
    return Placement(offsets, arena.size, frozen, inputs, outputs, strands.dependencies)


def _check_order(uses: Sequence[tuple[Sequence[Buffer], Sequence[Buffer]]]) -> None:
    available: set[Buffer] = set()
    for read, written in uses:
        if any(buffer.origin is BufferOrigin.TEMPORARY and buffer not in available for buffer in read):
            raise DeviceError("the plan for this model reads a result before it is computed", remedy="report this")
        available.update(written)


class _Tenants:
    """Remembers the buffer that has last occupied each byte of an arena."""

    def __init__(self) -> None:
        self._starts = [0]
        self._buffers: list[Buffer | None] = [None]

    def move_in(self, buffer: Buffer, start: int) -> list[Buffer]:
        """Note that a buffer begins at `start`, and return those whose memory it takes."""
        end = start + aligned(buffer.nbytes)
        first, last = bisect.bisect_left(self._starts, start), bisect.bisect_right(self._starts, end)
        replaced = self._buffers[bisect.bisect_right(self._starts, start) - 1 : bisect.bisect_left(self._starts, end)]
        self._buffers[first:last] = [buffer, self._buffers[last - 1]]
        self._starts[first:last] = [start, end]
        return [each for each in replaced if each is not None]


class _Strands:
    """Deals launches to strands, and drops the dependencies that others imply, by a vector clock for each launch."""

    def __init__(self) -> None:
        self.dependencies: list[list[int]] = []
        self._strand_of: list[int] = []
        self._clocks: list[list[int]] = []  # the last launch of each strand that has ended when a launch ends
        self._ends = [-1] * STRANDS

    def latest(self, launches: Iterable[int]) -> set[int]:
        """Return the last of some launches in each strand, which end after all the others."""
        return set({self._strand_of[each]: each for each in sorted(launches)}.values())

    def add(self, needed: set[int]) -> None:
        """Append a launch that must follow the `needed` ones."""
        number = len(self._clocks)
        strand = self._ends.index(max(needed.intersection(self._ends), default=min(self._ends)))
        clock, dependencies = [-1] * STRANDS, []
        for earlier in sorted({*needed, self._ends[strand]} - {-1}, reverse=True):
            if clock[self._strand_of[earlier]] < earlier:
                dependencies.append(earlier)
                clock = [max(pair) for pair in zip(clock, self._clocks[earlier], strict=True)]
        clock[strand] = self._ends[strand] = number
        self._clocks.append(clock)
        self._strand_of.append(strand)
        self.dependencies.append(dependencies)
