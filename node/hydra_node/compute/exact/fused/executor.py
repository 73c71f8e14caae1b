"""The fast executor for CPUs, which supplies the memory, the compiled code and the threads for running a planned graph.

There are two ways to use several threads, and both give the bits of one thread. The threads can share each instruction
of one run. That needs no further memory, but they wait for each other thousands of times, and the instructions of a
small micro-batch have too little work for more than two or three. Or each thread can take whole runs, in its own part
of the arena, the buffer for intermediate results. `accumulate_each` does so for all runs whose intermediate results fit
in such a part.
"""

import copy
import functools
import queue
import threading
import time
import weakref
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from hydra_node.compute.exact.execution import CPU, Executor, GraphRun, cancellation_check
from hydra_node.compute.exact.fused import jit, machine, planner
from hydra_node.compute.exact.fused.instructions import REGISTERS, SCRATCH_BYTES, VECTOR_BYTES, Chain, ceil_div
from hydra_node.compute.exact.fused.planner import DerivedWeight, Input, PackedWeight, Slot, Total
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen, encoding_of, encodings_of, stored_array, widen
from hydra_node.system.allocator import infrequent_garbage_collection

OPERATIONS_PER_THREAD = 1 << 25  # about a millisecond, below which starting a thread does not pay
OPERATIONS_PER_PART = 1 << 35  # about a second. Compiled code notices neither Ctrl-C nor a canceled step.
COMPILE_SECONDS = 3.0
"""The CPU time after which an executor stops compiling elementwise loops, however many an untrusted graph has.

A transformer needs about one second. The interpreter gives the same bits, so the limit may depend on the machine.
"""


class FusedExecutor(Executor):
    """The default executor, which runs graphs on the CPU in compiled kernels, with any number of threads.

    Between runs, it keeps the largest buffer for intermediate results that it has needed, and the frozen weights that
    it has quantized or converted to float32.
    """

    def __init__(self, frozen: Mapping[str, Frozen], threads: int, cache_weights: bool) -> None:
        super().__init__(frozen, CPU)
        self._threads = threads
        self._cache_weights = cache_weights
        self._arena = _allocate(0)
        self._derived: dict[DerivedWeight, Array] = {}
        self._linked = weakref.WeakSet[Graph]()
        self._compile_seconds: dict[Chain, float] = {}
        self._preparing = threading.Lock()  # the copies that `accumulate_each` makes share all of the above

    def accumulate_each(self, runs: Sequence[GraphRun], spare_bytes: int) -> None:
        sizes = {run.graph: self._plan(run.graph).arena_bytes for run in runs}
        part_bytes = (max(sizes.values(), default=0) + spare_bytes) // self._threads
        # The longest runs start first, so that the threads finish at about the same time.
        small = sorted((run for run in runs if sizes[run.graph] <= part_bytes), key=lambda run: -run.graph.operations)
        super().accumulate_each([run for run in runs if sizes[run.graph] > part_bytes], spare_bytes)
        if len(small) > 1 and self._threads > 1:
            self._run_side_by_side(small, max(sizes[run.graph] for run in small))
        else:
            super().accumulate_each(small, spare_bytes)

    def _run_side_by_side(self, runs: Sequence[GraphRun], part_bytes: int) -> None:
        """Give whole runs to threads, each of which has `part_bytes` of the arena."""
        count = min(self._threads, len(runs))
        self._reserve(count * part_bytes)
        idle = queue.SimpleQueue[FusedExecutor]()
        for arena in np.split(self._arena[: count * part_bytes], count):
            worker = copy.copy(self)
            worker._arena = arena
            worker._threads = self._threads // count
            idle.put(worker)

        check = cancellation_check.get()
        checking = threading.Lock()

        def check_in_turn() -> None:
            with checking:  # a pause for the CPU limit then also holds up the other threads, and is counted once
                check()

        def work(run: GraphRun) -> None:
            cancellation_check.set(check_in_turn)
            worker = idle.get()
            try:
                worker.accumulate(*run)
            finally:
                idle.put(worker)

        with ThreadPoolExecutor(count, "exact") as pool:
            list(pool.map(work, runs))  # an exception cancels the runs that have not begun

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        with self._preparing:
            plan = self._plan(graph)
            self._reserve(plan.arena_bytes)
            buffers = [self._arena, plan.literals, *(self._buffer(slot, arrays, totals) for slot in plan.slots)]
            if graph not in self._linked:
                self._link(plan)
                self._linked.add(graph)
        threads = min(self._threads, 1 + graph.operations // OPERATIONS_PER_THREAD)
        count = ceil_div(plan.instructions, 1 + graph.operations // OPERATIONS_PER_PART)
        for code in _parts(plan, count):
            cancellation_check.get()()
            _run(code, count, buffers, threads)

    def _plan(self, graph: Graph) -> planner.ExecutionPlan:
        return planner.plan(graph, encodings_of(self._frozen), cache_weights=self._cache_weights)

    def _reserve(self, arena_bytes: int) -> None:
        if len(self._arena) < arena_bytes:
            self._arena = _allocate(0)  # frees the old one first
            self._arena = _allocate(arena_bytes)

    def _link(self, plan: planner.ExecutionPlan) -> None:
        """Put the addresses of a plan's compiled chains into its code, as far as COMPILE_SECONDS allow."""
        for chain, indices in plan.chains.items():
            if chain in self._compile_seconds or sum(self._compile_seconds.values()) < COMPILE_SECONDS:
                started = time.thread_time()
                plan.code[indices] = jit.compile_chain(chain)
                self._compile_seconds.setdefault(chain, time.thread_time() - started)

    def _buffer(self, slot: Slot, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> Array:
        match slot:
            case Input():
                return stored_array(arrays[slot.name])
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
    _run(slot.code(encoding_of(weight)), 1, [stored_array(weight), packed], threads=1)
    return packed


def _allocate(size: int) -> Array:
    """Return bytes that start at a cache line."""
    memory = np.empty(size + VECTOR_BYTES, np.uint8)
    start = -memory.ctypes.data % VECTOR_BYTES
    return memory[start : start + size]


@functools.cache
def compile_machine() -> None:
    """Compile the Numba function that interprets the instructions of graphs on the CPU, or load it from the cache."""
    no_words = np.zeros(0, np.int64)
    with infrequent_garbage_collection():
        machine.run(no_words, no_words, 0, 0, np.zeros((0, 2), np.int64))


def _run(code: Array, instructions: int, buffers: Sequence[Array], threads: int) -> None:
    compile_machine()
    counters = np.zeros(2 * instructions, np.int64)

    def take_part() -> None:
        # Each thread refers to `buffers` itself, so that they outlive it even if the caller is interrupted.
        slots = np.array([buffer.ctypes.data for buffer in buffers], np.int64)
        scratch = _allocate(SCRATCH_BYTES)
        machine.run(code, slots, counters.ctypes.data, scratch.ctypes.data, np.zeros((REGISTERS, 2), np.int64))

    helpers = [threading.Thread(target=take_part, name="exact") for _ in range(threads - 1)]
    for helper in helpers:
        helper.start()
    try:
        take_part()
    finally:
        for helper in helpers:
            helper.join()
