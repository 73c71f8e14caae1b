"""The runtime for every device with an OpenCL driver, such as the GPUs of AMD and Intel, or a CPU with PoCL."""

import threading
import weakref
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np
import pyopencl as cl

from hydra_node.compute.exact.execution import DeviceError
from hydra_node.compute.exact.gpu import source
from hydra_node.compute.exact.gpu.cards import Card
from hydra_node.compute.exact.gpu.renderer import THREADS
from hydra_node.compute.exact.gpu.runtime import BoundCall, DeviceAddress, Runtime, WorkQueue
from hydra_node.compute.exact.gpu.source import GpuTarget, Kernel
from hydra_node.compute.exact.graph import Array
from hydra_node.errors import printable

BUILD_OPTIONS = "-cl-fp32-correctly-rounded-divide-sqrt -w"
_ARITHMETIC = {
    "subnormal numbers": cl.device_fp_config.DENORM,
    "infinity and NaN": cl.device_fp_config.INF_NAN,
    "rounding to nearest": cl.device_fp_config.ROUND_TO_NEAREST,
    "correctly rounded division and square roots": cl.device_fp_config.CORRECTLY_ROUNDED_DIVIDE_SQRT,
}
_PRODUCTS_PER_PROCESSOR = 1 << 28  # without tensor cores
_MAX_MESSAGE = 600  # a failed build quotes the compiler's whole log


def cards() -> list[Card]:
    """Return the devices of all working OpenCL drivers on this machine."""
    with _failures():
        return [_describe(number, handle) for number, handle in enumerate(_handles())]


def open_card(card: Card) -> Runtime:
    """Return a runtime for one of the `cards`. Raises DeviceError if the device refuses."""
    with _failures():
        return _OpenCLRuntime(card, _handles()[int(card.name.partition(":")[2])])


def _handles() -> list[Any]:
    found = []
    with suppress(cl.Error):  # OpenCL reports it as an error that there is no driver, or that one has no device
        for platform in cl.get_platforms():
            with suppress(cl.Error):
                found += platform.get_devices()
    return found


def _describe(number: int, handle: Any) -> Card:
    driver = f"{handle.platform.name}, driver {handle.driver_version}, {handle.version}"
    description = f"{handle.name} ({driver}, {handle.global_mem_size / 1e9:.1f} GB)"
    missing = [name for name, flag in _ARITHMETIC.items() if not handle.single_fp_config & flag]
    if handle.max_work_group_size < THREADS:
        missing.append(f"groups of {THREADS} threads")
    return Card(
        name=f"opencl:{number}",
        model=printable(handle.name.strip()),
        description=printable(" ".join(description.split())),
        memory_bytes=handle.global_mem_size,
        is_gpu=not handle.type & cl.device_type.CPU,
        missing=tuple(missing),
    )


@contextmanager
def _failures() -> Iterator[None]:
    """Turn any error of an OpenCL driver inside the block, and any lack of memory, into a DeviceError."""
    try:
        yield
    except (cl.Error, MemoryError) as error:
        message = " ".join(str(error).split())[:_MAX_MESSAGE]
        raise DeviceError(printable(message) or "out of memory") from error


class _Memory:
    def __init__(self, buffer: Any) -> None:
        self.buffer = buffer


class _OpenCLRuntime(Runtime):
    def __init__(self, card: Card, handle: Any) -> None:
        processors = handle.max_compute_units
        target = GpuTarget(("opencl",), processors, handle.local_mem_size, processors * _PRODUCTS_PER_PROCESSOR)
        super().__init__(card, target)
        self._handle = handle
        self._context = cl.Context([handle])
        self._memories = weakref.WeakSet[_Memory]()
        self._launching = threading.Lock()  # a kernel holds its arguments, and all queues share it

    def free_bytes(self) -> int:
        return self.card.memory_bytes - sum(memory.buffer.size for memory in list(self._memories))

    def allocate(self, nbytes: int) -> _Memory:
        limit = self._handle.max_mem_alloc_size
        if nbytes > limit:
            raise DeviceError(f"an array has {nbytes:,} bytes, and a buffer holds at most {limit:,}")
        if nbytes > self.free_bytes():  # many drivers promise more memory than they have, and then swap or crash
            raise DeviceError("its memory is full")
        with _failures():
            memory = _Memory(cl.Buffer(self._context, cl.mem_flags.READ_WRITE, nbytes))
            cl.enqueue_fill_buffer(cl.CommandQueue(self._context), memory.buffer, np.uint8(0), 0, nbytes).wait()
        self._memories.add(memory)
        return memory

    def allocate_on_host(self, nbytes: int) -> Array:
        return np.empty(nbytes, np.uint8)

    def compile(self, kernels: Sequence[Kernel]) -> list[Any]:
        # In one program, because each start of the compiler takes long. A device that lacks the registers or the
        # parameters for a kernel may fail only when that kernel is launched.
        with _failures():
            program = cl.Program(self._context, source.program(self.target.dialect, kernels)).build(BUILD_OPTIONS)
            return [cl.Kernel(program, source.kernel_name(number)) for number in range(len(kernels))]

    def queue(self) -> WorkQueue:
        with _failures():
            return _CommandQueue(cl.CommandQueue(self._context), self._launching)


class _CommandQueue(WorkQueue):
    def __init__(self, queue: Any, launching: threading.Lock) -> None:
        self._queue = queue
        self._launching = launching
        self._events: list[Any] = []

    def upload(self, target: DeviceAddress, array: Array) -> None:
        with _failures():
            flat, buffer = array.reshape(-1), target.memory.buffer
            self._events.append(cl.enqueue_copy(self._queue, buffer, flat, dst_offset=target.offset, is_blocking=False))

    def download(self, array: Array, source: DeviceAddress) -> None:
        self.finish()
        with _failures():
            cl.enqueue_copy(self._queue, array.reshape(-1), source.memory.buffer, src_offset=source.offset)

    def launch(self, call: BoundCall) -> None:
        parameters = [each for memory, offset in call.addresses for each in (memory.buffer, np.uint64(offset))]
        threads = call.kernel.threads
        with _failures(), self._launching:
            for index, parameter in enumerate([*parameters, np.array(call.numbers, np.uint32).tobytes()]):
                call.function.set_arg(index, parameter)
            event = cl.enqueue_nd_range_kernel(self._queue, call.function, (call.groups * threads,), (threads,))
        self._events.append(event)

    def record(self, calls: Sequence[BoundCall], dependencies: Sequence[Sequence[int]]) -> Callable[[], None]:
        def replay() -> None:
            for call in calls:
                self.launch(call)

        return replay

    def follow(self, other: _CommandQueue) -> None:
        with _failures():
            marker = cl.enqueue_marker(other._queue)
            other._queue.flush()
            cl.enqueue_barrier(self._queue, [marker])

    def finish(self) -> None:
        events, self._events = self._events, []
        with _failures():
            if events:
                cl.wait_for_events(events)  # unlike the queue's `finish`, this reports a kernel that was aborted
