"""Give a plan its memory and its threads."""

import threading
from collections.abc import Mapping, Sequence

import numpy as np

from hydra_node.compute.exact.execution import Executor
from hydra_node.compute.exact.fused import machine, planner
from hydra_node.compute.exact.fused.instructions import REGISTERS, SCRATCH_BYTES, VECTOR_BYTES
from hydra_node.compute.exact.fused.planner import Input, PackedWeight, Place, Total
from hydra_node.compute.exact.graph import Array, Graph

OPERATIONS_PER_THREAD = 1 << 25  # about a millisecond, below which starting a thread does not pay


class FusedExecutor(Executor):
    """Runs graphs in compiled code. It keeps the largest arena that it has needed, and the quantized weights."""

    def __init__(self, frozen: Mapping[str, Array], threads: int) -> None:
        super().__init__(frozen)
        self._threads = threads
        self._arena = _allocate(0)
        self._packed: dict[PackedWeight, Array] = {}

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Array], totals: Mapping[str, Array]) -> None:
        plan = planner.plan(graph, self._frozen)
        if len(self._arena) < plan.arena_bytes:
            self._arena = _allocate(0)  # frees the old one first
            self._arena = _allocate(plan.arena_bytes)
        buffers = [self._arena, plan.literals]
        for slot in plan.slots:
            match slot:
                case Input():
                    buffers.append(arrays[slot.name])
                case Total():
                    buffers.append(totals[slot.name])
                case PackedWeight():
                    buffers.append(self._pack(slot))
        threads = min(self._threads, 1 + graph.operations // OPERATIONS_PER_THREAD)
        _run(plan.code, plan.instructions, buffers, threads)

    def _pack(self, weight: PackedWeight) -> Array:
        if weight not in self._packed:
            packed = _allocate(planner.packed_bytes(weight.view))
            code = planner.pack_instruction(weight.view, Place(0, 4 * weight.view.offset), Place(1, 0))
            _run(np.array(code, np.int64), 1, [self._frozen[weight.name], packed], threads=1)
            self._packed[weight] = packed
        return self._packed[weight]


def _allocate(size: int) -> Array:
    """Return bytes that start at a cache line."""
    memory = np.empty(size + VECTOR_BYTES, np.uint8)
    start = -memory.ctypes.data % VECTOR_BYTES
    return memory[start : start + size]


def _run(code: Array, instructions: int, buffers: Sequence[Array], threads: int) -> None:
    counters = np.zeros(2 * instructions, np.int64)

    def take_part() -> None:
        # Each thread refers to `buffers` itself, so that they outlive it even if the caller is interrupted.
        slots = np.array([buffer.ctypes.data for buffer in buffers], np.int64)
        scratch = _allocate(SCRATCH_BYTES)
        machine.run(code, slots, counters, scratch.ctypes.data, np.zeros((REGISTERS, 2), np.int64))

    helpers = [threading.Thread(target=take_part, name="exact") for _ in range(threads - 1)]
    for helper in helpers:
        helper.start()
    try:
        take_part()
    finally:
        for helper in helpers:
            helper.join()
