"""The executor that runs graphs on a GPU: it compiles kernels, allocates buffers, and enqueues the launches."""

import struct
import weakref
from collections.abc import Iterable, Mapping
from typing import Any, Self

import numpy as np
import pyopencl as cl

from hydra_node.compute.exact.execution import DeviceError, Executor
from hydra_node.compute.exact.fused.instructions import ARENA, LITERALS, ceil_div
from hydra_node.compute.exact.fused.planner import Slot, Total, WidenedWeight
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.opencl import drivers, renderer
from hydra_node.compute.exact.opencl.renderer import GROUP, Chain, KernelLaunch, Schedule
from hydra_node.compute.exact.weights import Frozen, encodings_of, stored_array, widen

MAX_SOURCE = 1 << 20
"""The most characters of generated OpenCL source for one model, which bounds how long a job occupies the compiler."""
_MAX_BUFFER_BYTES = 1 << 33  # kernels count elements in 32 bits
_LEADING_PARAMETERS = 2  # `table` and `at`


class OpenCLExecutor(Executor):
    """Runs graphs on an OpenCL device, such as a GPU. Create it with `on`.

    The frozen weights and the buffer for intermediate results stay in the device's memory between runs.
    """

    def __init__(self, frozen: Mapping[str, Frozen], name: str, limits: drivers.Device, queue: Any) -> None:
        super().__init__(frozen, name)
        self._limits = limits
        self._queue = queue
        self._library = _compile(queue, renderer.library())
        self._chains: dict[Chain, Any] = {}
        self._max_buffer_bytes = min(limits.buffer_bytes, _MAX_BUFFER_BYTES)
        self._schedules: weakref.WeakKeyDictionary[Graph, Schedule] = weakref.WeakKeyDictionary()
        self._arena: Any = None
        self._weights: dict[Slot, Any] = {}
        self._allocated = 0  # by the current run and by what outlives it

    @classmethod
    def on(cls, name: str, frozen: Mapping[str, Frozen]) -> Self:
        """Open the OpenCL device `name`, compile the shared kernels, and return an executor with `frozen` weights.

        Raises:
            DeviceError: The device does not exist, or cannot compile the kernels.
        """
        device = drivers.find(name)
        with drivers.failures():
            return cls(frozen, name, device, cl.CommandQueue(cl.Context([device.handle])))

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        with drivers.failures():
            sums = self._run(self._schedule(graph), arrays, totals)
        # Only now that nothing can fail, or the CPU would add some outputs for a second time.
        for name, values in sums.items():
            totals[name][...] = values

    def _schedule(self, graph: Graph) -> Schedule:
        if graph not in self._schedules:
            schedule = renderer.render(graph, encodings_of(self._frozen))
            self._compile_chains(launch.kernel for launch in schedule.launches if isinstance(launch.kernel, Chain))
            self._schedules[graph] = schedule
        return self._schedules[graph]

    def _compile_chains(self, needed: Iterable[Chain]) -> None:
        """Compile the chains that are new, in one program, because each start of a compiler takes long."""
        new = [chain for chain in dict.fromkeys(needed) if chain not in self._chains]
        if not new:
            return
        if sum(len(chain.body) for chain in [*self._chains, *new]) > MAX_SOURCE:
            raise DeviceError("the model has too many different chains of operators to compile")
        if _LEADING_PARAMETERS + max(chain.buffers for chain in new) > self._limits.parameters:
            raise DeviceError("a chain of operators reads more arrays than a kernel can have parameters")
        named = {f"chain{index}": chain for index, chain in enumerate(new)}
        program = renderer.prelude() + "".join(chain.source(name) for name, chain in named.items())
        kernels = _compile(self._queue, program)
        self._chains |= {chain: kernels[name] for name, chain in named.items()}

    def _run(self, schedule: Schedule, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> dict[str, Array]:
        """Return the sums of the totals and the outputs, in new arrays."""
        if not schedule.launches:
            return {}
        layout = schedule.layout
        self._allocated = sum(buffer.size for buffer in self._weights.values())
        self._provide_arena(layout.arena_bytes)
        table = self._upload(schedule.table)
        slots = dict(enumerate(layout.slots, LITERALS + 1))
        buffers = {ARENA: self._arena, LITERALS: self._upload(layout.literals)}
        buffers |= {index: self._buffer(slot, arrays, totals) for index, slot in slots.items()}

        # The queue runs its commands in order, so the host waits only once, for all of them.
        events = [self._enqueue(launch, table, buffers) for launch in schedule.launches]
        sums = {}
        for index, slot in slots.items():
            if isinstance(slot, Total):
                sums[slot.name] = np.empty_like(totals[slot.name])
                flat = sums[slot.name].reshape(-1)
                events.append(cl.enqueue_copy(self._queue, flat, buffers[index], is_blocking=False))
        cl.wait_for_events(events)  # unlike `finish`, this reports a kernel that was aborted
        return sums

    def _enqueue(self, launch: KernelLaunch, table: Any, buffers: Mapping[int, Any]) -> Any:
        kernel = self._chains[launch.kernel] if isinstance(launch.kernel, Chain) else self._library[launch.kernel]
        parameters = [table, struct.pack("I", launch.at), *(buffers[slot] for slot in launch.buffers)]
        for index, parameter in enumerate(parameters):
            kernel.set_arg(index, parameter)
        items = ceil_div(launch.items, GROUP) * GROUP
        return cl.enqueue_nd_range_kernel(self._queue, kernel, (items,), (GROUP,))

    def _provide_arena(self, size: int) -> None:
        if self._arena is not None and self._arena.size >= size:
            self._reserve(self._arena.size)
            return
        self._arena = None  # frees the old one first
        self._arena = self._allocate(size)

    def _buffer(self, slot: Slot, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> Any:
        if isinstance(slot, Total):
            return self._upload(totals[slot.name])
        if slot.name not in self._frozen:
            return self._upload(_content(slot, arrays[slot.name]))
        if slot not in self._weights:
            self._weights[slot] = self._upload(_content(slot, self._frozen[slot.name]))
        return self._weights[slot]

    def _upload(self, array: Array) -> Any:
        if array.size == 0:
            return self._allocate(0)
        self._reserve(array.nbytes)
        return cl.Buffer(self._queue.context, cl.mem_flags.COPY_HOST_PTR, hostbuf=array.reshape(-1))

    def _allocate(self, size: int) -> Any:
        self._reserve(size)
        return cl.Buffer(self._queue.context, cl.mem_flags.READ_WRITE, max(4, size))  # OpenCL has no empty buffers

    def _reserve(self, size: int) -> None:
        """Count a buffer, because many drivers promise more memory than they have, and then swap or crash."""
        self._allocated += size
        if size > self._max_buffer_bytes:
            raise DeviceError(f"an array has {size:,} bytes, and a buffer holds at most {self._max_buffer_bytes:,}")
        if self._allocated > self._limits.memory_bytes:
            raise DeviceError(f"the model does not fit in its {self._limits.memory_bytes / 1e9:.1f} GB of memory")


def _content(slot: Slot, array: Frozen) -> Array:
    return widen(array) if isinstance(slot, WidenedWeight) else stored_array(array)


def _compile(queue: Any, program: str) -> dict[str, Any]:
    """Compile a program, and return its kernels by name.

    A device that lacks the local memory or the registers for a kernel fails when that kernel is launched.
    """
    kernels = cl.Program(queue.context, program).build(renderer.BUILD_OPTIONS).all_kernels()
    return {kernel.function_name: kernel for kernel in kernels}
