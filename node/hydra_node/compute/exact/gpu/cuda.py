"""The runtime for NVIDIA's GPUs. It needs only their driver, since NVRTC compiles the kernels within this process."""

import ctypes
import math
import os
import uuid
import weakref
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from cuda.bindings import driver, nvrtc

from hydra_node.compute.exact.execution import DeviceError
from hydra_node.compute.exact.gpu import products, source
from hydra_node.compute.exact.gpu.cards import Card
from hydra_node.compute.exact.gpu.runtime import BoundCall, DeviceAddress, Runtime, WorkQueue
from hydra_node.compute.exact.gpu.source import GpuTarget, Kernel
from hydra_node.compute.exact.graph import Array
from hydra_node.errors import printable

OPTIONS = ("--fmad=false", "--ftz=false", "--prec-div=true", "--prec-sqrt=true", "--disable-warnings")
"""What makes NVRTC round every operation as IEEE 754 prescribes."""
MIN_CAPABILITY = 75
"""The oldest generation with tensor cores for bytes: Turing, which is the GeForce RTX 20 series."""
_HOPPER = 90
_MIN_DRIVER = 13000  # the version of CUDA that NVIDIA's driver 580 has
_PRODUCTS_PER_PROCESSOR = 1 << 33  # some 30 ms on the slowest cards
_MAX_COMPILERS = 8  # each takes some hundred MB
_MAX_MESSAGE = 600
_Attribute = driver.CUdevice_attribute


def cards() -> list[Card]:
    """Return NVIDIA's cards in this machine. Raises DeviceError if their driver is missing or too old."""
    try:
        version = _call(driver.cuDriverGetVersion)
    except RuntimeError as error:  # which the bindings raise if they find no library
        raise DeviceError("NVIDIA's driver is not installed", remedy="install it, in version 580 or later") from error
    if version < _MIN_DRIVER:
        raise DeviceError("NVIDIA's driver is too old", remedy="install version 580 or later")
    _call(driver.cuInit, 0)
    return [_describe(number, version) for number in range(_call(driver.cuDeviceGetCount))]


def open_card(card: Card) -> Runtime:
    """Return a runtime for one of the `cards`. Raises DeviceError if the card refuses."""
    return _CudaRuntime(card)


def dialect_for(capability: int) -> tuple[str, ...]:
    """Return the headers for a generation of GPUs, given its compute capability, such as 89 for 8.9."""
    return ("cuda", products.HOPPER) if capability == _HOPPER else ("cuda",)


def machine_code(kernels: Sequence[Kernel], capability: int) -> bytes:
    """Compile kernels for a generation of GPUs, such as 89. No GPU is needed. Raises DeviceError if NVRTC fails."""
    architecture = f"--gpu-architecture=sm_{capability}{'a' if capability == _HOPPER else ''}"
    options = [option.encode() for option in (*OPTIONS, architecture)]
    text = source.program(dialect_for(capability), kernels).encode()
    try:
        program = _call(nvrtc.nvrtcCreateProgram, text, b"kernels.cu", 0, [], [])
    except RuntimeError as error:
        raise DeviceError("NVRTC cannot be loaded", remedy="install Hydra again, with the extra gpu") from error
    try:
        (status,) = nvrtc.nvrtcCompileProgram(program, len(options), options)
        if status:
            log = bytes(_call(nvrtc.nvrtcGetProgramLogSize, program))
            _call(nvrtc.nvrtcGetProgramLog, program, log)
            reason = " ".join(log.decode(errors="replace").split())[:_MAX_MESSAGE]
            raise DeviceError(printable(f"a kernel cannot be compiled: {reason}"))
        code = bytes(_call(nvrtc.nvrtcGetCUBINSize, program))
        _call(nvrtc.nvrtcGetCUBIN, program, code)
        return code
    finally:
        nvrtc.nvrtcDestroyProgram(program)


def _call(function: Any, *arguments: Any) -> Any:
    """Call one of the bindings, and return its result without the status."""
    status, *results = function(*arguments)
    if status is driver.CUresult.CUDA_ERROR_OUT_OF_MEMORY:
        raise DeviceError("its memory is full", remedy="close other programs that use the card")
    if status:
        raise DeviceError(f"its driver reports {status.name} in {function.__name__}")
    return results[0] if len(results) == 1 else results


def _capability(device: Any) -> int:
    major = _call(driver.cuDeviceGetAttribute, _Attribute.CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MAJOR, device)
    minor = _call(driver.cuDeviceGetAttribute, _Attribute.CU_DEVICE_ATTRIBUTE_COMPUTE_CAPABILITY_MINOR, device)
    return int(10 * major + minor)


def _describe(number: int, version: int) -> Card:
    device = _call(driver.cuDeviceGet, number)
    model = printable(_call(driver.cuDeviceGetName, 128, device).partition(b"\0")[0].decode(errors="replace"))
    memory, capability = _call(driver.cuDeviceTotalMem, device), _capability(device)
    details = f"CUDA {version // 1000}.{version % 1000 // 10}, sm_{capability}, {memory / 1e9:.1f} GB"
    return Card(
        name=f"cuda:{number}",
        model=model,
        description=f"{model} ({details})",
        memory_bytes=memory,
        uuid=f"GPU-{uuid.UUID(bytes=bytes(_call(driver.cuDeviceGetUuid, device).bytes))}",
        missing=() if capability >= MIN_CAPABILITY else ("the tensor cores of a GeForce RTX 20 or later",),
    )


class _Memory:
    def __init__(self, pointer: int) -> None:
        self.pointer = pointer


class _CudaRuntime(Runtime):
    def __init__(self, card: Card) -> None:
        device = _call(driver.cuDeviceGet, int(card.name.partition(":")[2]))
        self._capability = _capability(device)
        self._context = _call(driver.cuDevicePrimaryCtxRetain, device)
        processors, shared_bytes = (
            _call(driver.cuDeviceGetAttribute, attribute, device)
            for attribute in (
                _Attribute.CU_DEVICE_ATTRIBUTE_MULTIPROCESSOR_COUNT,
                _Attribute.CU_DEVICE_ATTRIBUTE_MAX_SHARED_MEMORY_PER_BLOCK_OPTIN,
            )
        )
        dialect = dialect_for(self._capability)
        super().__init__(card, GpuTarget(dialect, processors, shared_bytes, processors * _PRODUCTS_PER_PROCESSOR))

    def call(self, function: Any, *arguments: Any) -> Any:
        """Call the driver for this card. Each thread has its own current card, which torch may change too."""
        _call(driver.cuCtxSetCurrent, self._context)
        return _call(function, *arguments)

    def free_with(self, owner: object, free: Any, handle: Any) -> None:
        """Pass a driver's object to the function `free` once nothing refers to its `owner`."""

        def finalize() -> None:
            # A collector may run this between any two calls, so the thread keeps its current card. A card that has
            # failed refuses, and has nothing left to free.
            driver.cuCtxPushCurrent(self._context)
            free(handle)
            driver.cuCtxPopCurrent()

        weakref.finalize(owner, finalize).atexit = False

    def free_bytes(self) -> int:
        return int(self.call(driver.cuMemGetInfo)[0])

    def allocate(self, nbytes: int) -> _Memory:
        memory = _Memory(int(self.call(driver.cuMemAlloc, nbytes)))
        self.free_with(memory, driver.cuMemFree, memory.pointer)
        self.call(driver.cuMemsetD8, memory.pointer, 0, nbytes)
        self.call(driver.cuStreamSynchronize, 0)
        return memory

    def allocate_on_host(self, nbytes: int) -> Array:
        pointer = int(self.call(driver.cuMemAllocHost, nbytes))
        locked = (ctypes.c_uint8 * nbytes).from_address(pointer)
        self.free_with(locked, driver.cuMemFreeHost, pointer)
        return np.frombuffer(locked, np.uint8)

    def compile(self, kernels: Sequence[Kernel]) -> list[Any]:
        compilers = min(os.cpu_count() or 1, _MAX_COMPILERS)
        size = math.ceil(len(kernels) / (3 * compilers))  # several for each, since some take much longer
        parts = [kernels[first : first + size] for first in range(0, len(kernels), size)]
        with ThreadPoolExecutor(compilers, "nvrtc") as pool:
            codes = list(pool.map(lambda part: machine_code(part, self._capability), parts))
        shared_limit = driver.CUfunction_attribute.CU_FUNC_ATTRIBUTE_MAX_DYNAMIC_SHARED_SIZE_BYTES
        functions = []
        for part, code in zip(parts, codes, strict=True):
            module = self.call(driver.cuModuleLoadData, code)
            for number, kernel in enumerate(part):
                functions.append(self.call(driver.cuModuleGetFunction, module, source.kernel_name(number).encode()))
                self.call(driver.cuFuncSetAttribute, functions[-1], shared_limit, kernel.shared_bytes)
        return functions

    def queue(self) -> WorkQueue:
        return _Stream(self)


class _Stream(WorkQueue):
    def __init__(self, runtime: _CudaRuntime) -> None:
        self._runtime = runtime
        self._call = runtime.call
        self._stream = self._call(driver.cuStreamCreate, int(driver.CUstream_flags.CU_STREAM_NON_BLOCKING))
        flags = driver.CUevent_flags.CU_EVENT_BLOCKING_SYNC | driver.CUevent_flags.CU_EVENT_DISABLE_TIMING
        self._event = self._call(driver.cuEventCreate, int(flags))
        runtime.free_with(self, driver.cuStreamDestroy, self._stream)
        runtime.free_with(self, driver.cuEventDestroy, self._event)

    def upload(self, target: DeviceAddress, array: Array) -> None:
        self._call(driver.cuMemcpyHtoDAsync, _pointer(target), array.ctypes.data, array.nbytes, self._stream)

    def download(self, array: Array, source: DeviceAddress) -> None:
        self._call(driver.cuMemcpyDtoHAsync, array.ctypes.data, _pointer(source), array.nbytes, self._stream)
        self.finish()

    def launch(self, call: BoundCall) -> None:
        kernel, parameters = call.kernel, _parameters(call)
        shape = (call.groups, 1, 1, kernel.threads, 1, 1, kernel.shared_bytes)
        self._call(driver.cuLaunchKernel, call.function, *shape, self._stream, parameters.ctypes.data, 0)

    def record(self, calls: Sequence[BoundCall], dependencies: Sequence[Sequence[int]]) -> Callable[[], None]:
        graph = self._call(driver.cuGraphCreate, 0)
        nodes: list[Any] = []
        try:
            for call, earlier in zip(calls, dependencies, strict=True):
                node, parameters = driver.CUDA_KERNEL_NODE_PARAMS(), _parameters(call)
                node.func, node.kernelParams = call.function, parameters.ctypes.data
                node.gridDimX, node.blockDimX = call.groups, call.kernel.threads
                node.gridDimY = node.gridDimZ = node.blockDimY = node.blockDimZ = 1
                node.sharedMemBytes = call.kernel.shared_bytes
                before = [nodes[each] for each in earlier]
                nodes.append(self._call(driver.cuGraphAddKernelNode, graph, before, len(before), node))
            executable = self._call(driver.cuGraphInstantiate, graph, 0)
        finally:
            driver.cuGraphDestroy(graph)

        def replay() -> None:
            self._call(driver.cuGraphLaunch, executable, self._stream)

        self._runtime.free_with(replay, driver.cuGraphExecDestroy, executable)
        return replay

    def follow(self, other: _Stream) -> None:
        self._call(driver.cuEventRecord, other._event, other._stream)
        self._call(driver.cuStreamWaitEvent, self._stream, other._event, 0)

    def finish(self) -> None:
        self._call(driver.cuEventRecord, self._event, self._stream)
        self._call(driver.cuEventSynchronize, self._event)


def _pointer(address: DeviceAddress) -> int:
    return int(address.memory.pointer + address.offset)


def _parameters(call: BoundCall) -> Array:
    """Return the addresses of a call's parameters, which the driver takes, followed by their values."""
    count = len(call.addresses) + 1  # all numbers are one structure
    words = np.zeros(2 * count + len(call.numbers) // 2, np.uint64)
    words[:count] = words.ctypes.data + 8 * np.arange(count, 2 * count, dtype=np.uint64)
    words[count : 2 * count - 1] = list(map(_pointer, call.addresses))
    words[2 * count - 1 :].view(np.uint32)[: len(call.numbers)] = call.numbers
    return words
