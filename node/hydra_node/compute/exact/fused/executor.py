"""Give a plan its memory and its threads."""

import functools
import threading
from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from hydra_node.compute.exact.execution import CPU, Executor, cancellation_check
from hydra_node.compute.exact.fused import machine, planner, words
from hydra_node.compute.exact.fused.compiling import turn_to_compile
from hydra_node.compute.exact.fused.instructions import REGISTERS, VECTOR_BYTES, pieces
from hydra_node.compute.exact.fused.planner import DerivedWeight, Input, PackedWeight, Scales, Slot, Total
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen, codes_and_scales, compact_encodings, encoding_of, widen

OPERATIONS_PER_THREAD = 1 << 25  # about a millisecond, below which starting a thread does not pay
OPERATIONS_PER_PART = 1 << 35  # about a second. Compiled code notices neither Ctrl-C nor a canceled step.


class FusedExecutor(Executor):
    """Runs graphs in compiled code. It keeps the largest arena that it has needed, and the derived weights."""

    def __init__(self, frozen: Mapping[str, Frozen], threads: int, cache_weights: bool) -> None:
        super().__init__(frozen, CPU)
        self._threads = threads
        self._cache_weights = cache_weights
        self._arena = _allocate(0)
        self._derived: dict[DerivedWeight, Array] = {}

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        plan = planner.plan(graph, self._frozen, compact_encodings(self._frozen), cache_weights=self._cache_weights)
        if len(self._arena) < plan.arena_bytes:
            self._arena = _allocate(0)  # frees the old one first
            self._arena = _allocate(plan.arena_bytes)
        buffers = [self._arena, plan.literals, *(self._buffer(slot, arrays, totals) for slot in plan.slots)]
        threads = min(self._threads, 1 + graph.operations // OPERATIONS_PER_THREAD)
        count = pieces(plan.instructions, 1 + graph.operations // OPERATIONS_PER_PART)
        for code in _parts(plan, count):
            cancellation_check.get()()
            _run(code, count, buffers, threads)

    def _buffer(self, slot: Slot, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> Array:
        match slot:
            case Input():
                return codes_and_scales(arrays[slot.name])[0]
            case Scales():
                return codes_and_scales(arrays[slot.name])[1]
            case Total():
                return totals[slot.name]
        if slot not in self._derived:
            weight = self._frozen[slot.name]
            self._derived[slot] = _pack(slot, weight) if isinstance(slot, PackedWeight) else widen(weight)
        return self._derived[slot]


def _parts(plan: planner.ExecutionPlan, count: int) -> Iterator[Array]:
    """Yield the code of `count` instructions at a time."""
    start = 0
    for _ in range(count, plan.instructions, max(1, count)):
        end = start
        for _ in range(count):
            end += plan.code[end]  # an instruction begins with its length
        yield plan.code[start:end]
        start = end
    yield plan.code[start:]


def _pack(slot: PackedWeight, weight: Frozen) -> Array:
    packed = _allocate(slot.nbytes)
    _run(slot.code(encoding_of(weight)), 1, [*codes_and_scales(weight), packed], threads=1)
    return packed


def _allocate(size: int) -> Array:
    """Return bytes that start at a cache line."""
    memory = np.empty(size + VECTOR_BYTES, np.uint8)
    start = -memory.ctypes.data % VECTOR_BYTES
    return memory[start : start + size]


@functools.cache
def compile_machine() -> None:
    """Compile `machine.run`, or load it from Numba's cache."""
    no_words = np.zeros(0, np.int64)
    with turn_to_compile(machine.run):
        machine.run(no_words, no_words, 0, 0, np.zeros((0, 2), np.int64))


def _run(code: Array, instructions: int, buffers: Sequence[Array], threads: int) -> None:
    compile_machine()
    counters = np.zeros(2 * instructions, np.int64)

    def take_part() -> None:
        # Each thread refers to `buffers` itself, so that they outlive it even if the caller is interrupted.
        slots = np.array([buffer.ctypes.data for buffer in buffers], np.int64)
        scratch = _allocate(words.SCRATCH_BYTES)
        machine.run(code, slots, counters.ctypes.data, scratch.ctypes.data, np.zeros((REGISTERS, 2), np.int64))

    helpers = [threading.Thread(target=take_part, name="exact") for _ in range(threads - 1)]
    for helper in helpers:
        helper.start()
    try:
        take_part()
    finally:
        for helper in helpers:
            helper.join()
