"""The executor that runs graphs on a GPU: it keeps the weights and totals there, and replays recorded launches.

A run takes place in a *lane*, which has a queue and an arena, and leaves its outputs in that arena. One further queue
adds the outputs of all runs to their totals, in order. Small runs can thus use several lanes at once, and still give
the bits of one after another. The totals return to the host only when all runs have succeeded.
"""

import functools
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import numpy as np

from hydra_node.compute.exact.execution import DeviceError, Executor, GraphRun, cancellation_check
from hydra_node.compute.exact.fused.instructions import CANONICALIZE, OPCODES
from hydra_node.compute.exact.gpu import launches as ir
from hydra_node.compute.exact.gpu import planner
from hydra_node.compute.exact.gpu.access import Access
from hydra_node.compute.exact.gpu.compiler import compiler_for
from hydra_node.compute.exact.gpu.placement import ALIGNMENT, Placement, aligned
from hydra_node.compute.exact.gpu.renderer import render
from hydra_node.compute.exact.gpu.runtime import DeviceAddress, WorkQueue
from hydra_node.compute.exact.gpu.source import Kernel, KernelCall
from hydra_node.compute.exact.graph import Array, DType, Graph, Operator
from hydra_node.compute.exact.weights import Frozen, encodings_of, stored_array

MAX_SOURCE = 1 << 22
"""The most characters of generated source for one model, which bounds how long a job occupies the compiler."""
MAX_LANES = 4
_LARGE_RUN = 1 << 39  # operations, with which one run occupies a whole GPU
_MAX_ADDED_BYTES = 1 << 32  # in one launch, whose positions must stay below 2^31

_Identity = tuple[int, int]
"""The address and the size of an array on the host."""


class _Schedule(NamedTuple):
    """The `calls` that run a graph, the earlier calls that each must follow, and where their buffers lie."""

    calls: Sequence[KernelCall]
    dependencies: Sequence[Sequence[int]]
    placement: Placement


class _Lane:
    def __init__(self, queue: WorkQueue, arena: Any, nbytes: int) -> None:
        self.queue = queue
        self.arena = arena
        self.nbytes = nbytes
        self.replays = WeakKeyDictionary[Graph, Callable[[], None]]()
        self.inputs: dict[int, _Identity] = {}  # what the last run has left in the arena, by offset


class _Totals(NamedTuple):
    """The `memory` for totals on the GPU, and its `mirror` on the host."""

    memory: Any
    mirror: Array


class GpuExecutor(Executor):
    """Runs graphs on a GPU such as "cuda:0" or "opencl:0". The frozen weights stay there between calls.

    Raises:
        DeviceError: The device does not exist, or cannot give the right bits.
    """

    def __init__(self, frozen: Mapping[str, Frozen], device: str) -> None:
        super().__init__(frozen, device)
        self._compiler = compiler_for(device)
        self._runtime = self._compiler.runtime
        self._adder = self._runtime.queue()
        self._kernels: dict[Kernel, Kernel] = {}  # so that equal kernels share one text in memory
        self._schedules = WeakKeyDictionary[Graph, _Schedule]()
        self._weights: dict[str, Any] = {}
        self._lanes: list[_Lane] = []
        self._totals: _Totals | None = None

    def release(self) -> None:
        self._lanes, self._weights, self._totals = [], {}, None
        self.device_bytes = 0

    def accumulate_each(self, runs: Sequence[GraphRun], spare_bytes: int) -> None:
        self.accumulate_in_order(runs)

    def accumulate_in_order(self, runs: Iterable[GraphRun]) -> None:
        listed = list(runs)
        for run in listed:
            self._checked_arrays(*run)
        self._run_all(listed)

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        self._run_all([GraphRun(graph, {name: stored_array(each) for name, each in arrays.items()}, totals)])

    def _run_all(self, runs: Sequence[GraphRun]) -> None:
        runs = [run for run in runs if run.graph.outputs]
        if not runs:
            return
        schedules = {graph: self._schedule(graph) for graph in dict.fromkeys(run.graph for run in runs)}
        places: dict[_Identity, tuple[int, Array]] = {}
        additions = [list(_place_totals(run, schedules[run.graph].placement, places)) for run in runs]
        end = sum(aligned(total.nbytes) for _, total in places.values())
        is_small = all(graph.operations < _LARGE_RUN for graph in schedules)
        lanes, totals = self._provide_memory(schedules.values(), end, min(len(runs), MAX_LANES) if is_small else 1)
        mirrors = [totals.mirror[at : at + total.nbytes].view(total.dtype) for at, total in places.values()]

        started, unwatched = time.perf_counter(), 0
        try:
            for number, run in enumerate(runs):
                cancellation_check.get()()
                lane = lanes[number % len(lanes)]
                self._start(run, schedules[run.graph], lane)
                if number == 0:  # while the GPU is at work
                    for mirror, (_, total) in zip(mirrors, places.values(), strict=True):
                        mirror[:] = total.reshape(-1)
                    self._adder.upload(DeviceAddress(totals.memory), totals.mirror[:end])
                if unwatched >= _LARGE_RUN:  # or the host would run so far ahead that it could not cancel anything
                    self._adder.finish()
                    unwatched = 0
                unwatched += run.graph.operations
                self._add(_merge(additions[number]), lane, totals)
            self._adder.download(totals.mirror[:end], DeviceAddress(totals.memory))
        finally:
            for lane in lanes:
                lane.inputs = {}
                lane.queue.finish()  # which also reports a failed kernel
            self._adder.finish()
            self.device_seconds += time.perf_counter() - started
        for mirror, (_, total) in zip(mirrors, places.values(), strict=True):
            total.reshape(-1)[:] = mirror

    def _schedule(self, graph: Graph) -> _Schedule:
        if graph not in self._schedules:
            plan, target = planner.plan(graph, encodings_of(self._frozen)), self._runtime.target
            additions = [_addition(dtype, ALIGNMENT) for dtype in DType]
            examples: dict[Kernel, ir.Launch] = {render(each, target)[0].kernel: each for each in additions}
            calls: list[KernelCall] = []
            dependencies: list[list[int]] = []
            last_calls: list[int] = []  # of each launch
            for launch, earlier in zip(plan.launches, plan.placement.dependencies, strict=True):
                for part, call in enumerate(render(launch, target)):
                    dependencies.append([len(calls) - 1] if part else [last_calls[each] for each in earlier])
                    calls.append(call._replace(kernel=self._kernels.setdefault(call.kernel, call.kernel)))
                    examples.setdefault(call.kernel, launch)
                last_calls.append(len(calls) - 1)
            if sum(len(kernel.body) for kernel in self._kernels) > MAX_SOURCE:
                raise DeviceError("the model has too many different chains of operators to compile")
            self._compiler.prepare(examples)
            self._schedules[graph] = _Schedule(calls, dependencies, plan.placement)
        return self._schedules[graph]

    def _provide_memory(
        self, schedules: Iterable[_Schedule], total_bytes: int, lanes: int
    ) -> tuple[list[_Lane], _Totals]:
        """Put the frozen weights on the GPU, and return up to so many `lanes` and the memory for the totals."""
        placements = [schedule.placement for schedule in schedules]
        arena_bytes = max(placement.nbytes for placement in placements)
        names = {buffer.name for placement in placements for buffer in placement.frozen}
        missing = {name: stored_array(self._frozen[name]) for name in sorted(names - self._weights.keys())}
        # What has become too small is freed first.
        self._lanes = [lane for lane in self._lanes if lane.nbytes >= arena_bytes]
        self._totals = self._totals if self._totals and len(self._totals.mirror) >= total_bytes else None
        needed = sum(array.nbytes for array in missing.values())
        needed += (0 if self._lanes else arena_bytes) + (0 if self._totals else total_bytes)
        if needed and needed > (free := self._runtime.free_bytes()):
            raise DeviceError(
                f"the model does not fit: it needs {needed / 1e9:.2f} GB, and {free / 1e9:.2f} GB are free",
                remedy="close other programs that use the card, or choose a smaller model",
            )

        for name, array in missing.items():
            memory = self._runtime.allocate(aligned(array.nbytes))
            self._adder.upload(DeviceAddress(memory), array)
            self._adder.finish()
            self._weights[name] = memory
        if self._totals is None:
            self._totals = _Totals(self._runtime.allocate(total_bytes), self._runtime.allocate_on_host(total_bytes))
        while not self._lanes or (len(self._lanes) < lanes and 2 * arena_bytes < self._runtime.free_bytes()):
            self._lanes.append(_Lane(self._runtime.queue(), self._runtime.allocate(arena_bytes), arena_bytes))
        weight_bytes = sum(self._frozen[name].nbytes for name in self._weights)
        self.device_bytes = weight_bytes + len(self._totals.mirror) + sum(lane.nbytes for lane in self._lanes)
        return self._lanes[:lanes], self._totals

    def _start(self, run: GraphRun, schedule: _Schedule, lane: _Lane) -> None:
        """Enqueue a run in a lane, with those of its inputs that are not there yet."""
        offsets, earlier, lane.inputs = schedule.placement.offsets, lane.inputs, {}
        for buffer in schedule.placement.inputs:
            array, offset = run.inputs[buffer.name], offsets[buffer]
            lane.inputs[offset] = _identity(array)
            if earlier.get(offset) != lane.inputs[offset]:
                lane.queue.upload(DeviceAddress(lane.arena, offset), array)
        if run.graph not in lane.replays:
            addresses = {buffer: DeviceAddress(lane.arena, offset) for buffer, offset in offsets.items()}
            addresses |= {buffer: DeviceAddress(self._weights[buffer.name]) for buffer in schedule.placement.frozen}
            calls = [self._compiler.bind(call, [addresses[each] for each in call.buffers]) for call in schedule.calls]
            lane.replays[run.graph] = lane.queue.record(calls, schedule.dependencies)
        lane.replays[run.graph]()

    def _add(self, spans: Iterable[_Span], lane: _Lane, totals: _Totals) -> None:
        self._adder.follow(lane.queue)
        for span in spans:
            total, output = DeviceAddress(totals.memory, span.total), DeviceAddress(lane.arena, span.output)
            for call in render(_addition(span.dtype, span.nbytes), self._runtime.target):
                self._adder.launch(self._compiler.bind(call, [total, output, total]))
        lane.queue.follow(self._adder)  # or its next run could overwrite the outputs


class _Span(NamedTuple):
    """So many bytes at the offset `output` of an arena, which are added to those at the offset `total`."""

    output: int
    total: int
    nbytes: int
    dtype: DType


def _identity(array: Array) -> _Identity:
    return array.ctypes.data, array.nbytes


def _place_totals(run: GraphRun, placement: Placement, places: dict[_Identity, tuple[int, Array]]) -> Iterator[_Span]:
    """Yield what to add after a run. `places` has each total with its offset on the GPU, and gets new ones."""
    for buffer in placement.outputs:
        total = run.totals[buffer.name]
        identity = _identity(total)
        if identity not in places:
            at, last = next(reversed(places.values()), (0, np.empty(0)))
            places[identity] = (at + aligned(last.nbytes), total)
        dtype = run.graph.output_types[buffer.name].dtype
        yield _Span(placement.offsets[buffer], places[identity][0], aligned(buffer.nbytes), dtype)


def _merge(spans: Iterable[_Span]) -> list[_Span]:
    """Join the spans that are adjacent on both sides. A gradient's usually become one."""
    merged: list[_Span] = []
    for span in spans:
        last = merged[-1] if merged else None
        follows = last and span == (last.output + last.nbytes, last.total + last.nbytes, span.nbytes, last.dtype)
        if last and follows and last.nbytes + span.nbytes <= _MAX_ADDED_BYTES:
            merged[-1] = last._replace(nbytes=last.nbytes + span.nbytes)
        else:
            merged.append(span)
    return merged


@functools.lru_cache
def _addition(dtype: DType, nbytes: int) -> ir.Fusion:
    """Return the launch that adds its second buffer to its first, and writes the sums to its third."""
    every, buffer = Access.in_order(nbytes // 4), ir.Buffer(nbytes)
    finish = CANONICALIZE if dtype is DType.FLOAT else OPCODES[Operator.COPY, dtype]
    load = ir.Load(buffer, every, dtype)
    steps = (load, load, ir.Compute(OPCODES[Operator.ADD, dtype], (0, 1)), ir.Compute(finish, (2,)))
    return ir.Fusion(nbytes // 4, None, steps, (ir.Store(3, buffer, every, dtype),))
