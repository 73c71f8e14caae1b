"""Choose the device that runs a job's graphs, and fall back to the CPU if a GPU fails or computes a wrong bit.

A wrong bit costs stake, so the CPU is the default, and its results decide. An OpenCL device must pass the self-test.
Its driver then compiles other kernels for every graph, which the self-test has not seen, so each graph's first run is
repeated on the CPU and compared. That includes a job's first gradient.
"""

import functools
import importlib
import logging
import re
import time
import weakref
from collections.abc import Callable, Mapping
from types import ModuleType

import numpy as np

from hydra_node.compute.exact import self_test
from hydra_node.compute.exact.backends import executor
from hydra_node.compute.exact.builder import Builder, ValueKind, matmul
from hydra_node.compute.exact.execution import CPU, REFERENCE, DeviceError, Executor
from hydra_node.compute.exact.graph import Array, Graph
from hydra_node.compute.exact.weights import Frozen
from hydra_node.errors import HydraError
from hydra_node.system import extras

logger = logging.getLogger(__name__)

_BENCHMARK_LENGTH = 1024
_BENCHMARK_SECONDS = 0.04  # Windows counts CPU time in ticks of 16 ms

_caught: set[str] = set()
"""The devices that have given a wrong bit for a model. This process does not use them again."""


def require(requested: str) -> None:
    """Check that a device's name is valid and its libraries are installed, and run the CPU's arithmetic self-test.

    The CPU is always tested, because it checks and replaces any other device. No OpenCL driver is loaded.

    Args:
        requested: "cpu", or an OpenCL device such as "opencl:0".

    Raises:
        HydraError: The name is mistyped, or the extra `gpu` is needed and not installed.
        SelfTestError: The CPU's arithmetic is wrong.
    """
    if not re.fullmatch(rf"{CPU}|{REFERENCE}|opencl:[0-9]+", requested):
        raise HydraError(
            f"device {requested!r} is not available",
            expected="cpu or opencl:N",
            remedy="to list this machine's, run: hydra-node doctor",
        )
    if requested not in (CPU, REFERENCE):
        extras.require(extras.Extra.GPU)
    self_test.check(REFERENCE if requested == REFERENCE else CPU)


def require_present(requested: str) -> None:
    """Check that a device such as "cpu" or "opencl:0" exists on this machine, and that the CPU passes its self-test.

    Unlike `require`, which makes all the other checks, this loads the OpenCL drivers into this process to look for an
    OpenCL device.

    Raises:
        DeviceError: There is no such device.
        HydraError: The name is invalid, a library is missing, or the CPU's arithmetic is wrong.
    """
    require(requested)
    if requested not in (CPU, REFERENCE):
        _drivers().find(requested)


def tested_executor(
    frozen: Mapping[str, Frozen], requested: str = CPU, threads: int = 1, *, cache_weights: bool = True
) -> Executor:
    """Create an executor for graphs on the `requested` device, which is used only while its results prove right.

    If an OpenCL device fails its self-test or a later comparison, a warning is logged and the CPU does the work, so the
    executor never raises DeviceError. The arguments are those of `backends.executor`.

    Raises:
        HydraError: The device's name is invalid, or the CPU fails its self-test; see `require`.
    """
    require(requested)
    create = functools.partial(executor, frozen, threads=threads, cache_weights=cache_weights)
    if requested in (CPU, REFERENCE):
        return create(requested)
    try:
        _check(requested)
        return GuardedExecutor(frozen, create(requested), lambda: create(CPU))
    except DeviceError as error:
        _warn(requested, error)
        return create(CPU)


class GuardedExecutor(Executor):
    """Runs graphs on a GPU until it fails or gives other bits than the CPU, and from then on runs them on the CPU.

    The first run of each graph is done on both and compared.

    Args:
        frozen: The inputs that never change.
        preferred: The executor on the GPU.
        create_cpu: Creates the CPU executor on demand. One that was kept beside the GPU's would waste its working
            memory.
    """

    def __init__(self, frozen: Mapping[str, Frozen], preferred: Executor, create_cpu: Callable[[], Executor]) -> None:
        super().__init__(frozen, preferred.device)
        self._current = preferred
        self._create_cpu = create_cpu
        self._compared: weakref.WeakSet[Graph] = weakref.WeakSet()

    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        # Compact weights are frozen, so both executors have them already.
        inputs = {name: array for name, array in arrays.items() if isinstance(array, np.ndarray)}
        if self.device != CPU:
            try:
                if graph in self._compared:
                    self._current.accumulate(graph, inputs, totals)
                else:
                    self._compare(graph, inputs, totals)
            except DeviceError as error:
                _warn(self.device, error)
                self._current = self._create_cpu()
                self.device = CPU
            else:
                return
        # Outside the handler, whose traceback would keep the device's memory alive.
        self._current.accumulate(graph, inputs, totals)

    def _compare(self, graph: Graph, inputs: Mapping[str, Array], totals: Mapping[str, Array]) -> None:
        """Do the work of `accumulate` on both executors. Change the totals only if the device passes."""
        cpu = self._create_cpu()
        # Both executors add to copies, or a wrong result of the device would already be in the totals.
        sums = {name: totals[name].copy() for name in graph.outputs}
        self._current.accumulate(graph, inputs, sums)
        computed = _digests(sums)
        for name, values in sums.items():
            values[...] = totals[name]
        cpu.accumulate(graph, inputs, sums)
        if computed != _digests(sums):
            _caught.add(self.device)
            raise DeviceError(
                "its result differs from the CPU's", remedy="report this with the output of hydra-node doctor"
            )
        self._compared.add(graph)
        for name, values in sums.items():
            totals[name][...] = values


def describe_opencl_devices() -> dict[str, str]:
    """Return the model, driver and memory of each OpenCL device, by names such as "opencl:0".

    Raises:
        DeviceError: The system has no OpenCL library.
    """
    return {name: device.description for name, device in _drivers().devices().items()}


def fault_of(name: str) -> str:
    """Return why this process cannot use an OpenCL device, or "" if the device passes the self-test."""
    try:
        _check(name)
    except DeviceError as error:
        return error.what
    return ""


@functools.cache
def speed(device: str, clock: Callable[[], float] = time.perf_counter) -> float:
    """Benchmark a device, and return its multiply-adds per second in an exact product of 1,024 x 1,024 matrices.

    A CPU uses one thread. `clock` measures the seconds. The result is cached for the life of the process.
    """
    builder = Builder()
    shape = (1, _BENCHMARK_LENGTH, _BENCHMARK_LENGTH)
    matrix = builder.input("matrix", ValueKind.FLOAT, shape)
    graph = builder.finish({"result": matmul(matrix, matrix).sum([2])})
    timed = executor({"matrix": np.ones(shape, np.float32)}, device, cache_weights=False)
    timed.run(graph, {})  # the first run compiles
    runs = 0
    started = clock()
    while clock() - started < _BENCHMARK_SECONDS:
        timed.run(graph, {})
        runs += 1
    return runs * _BENCHMARK_LENGTH**3 / (clock() - started)


def _drivers() -> ModuleType:
    try:
        return importlib.import_module("hydra_node.compute.exact.opencl.drivers")
    except ImportError as error:  # on some systems, the library that pyopencl links to comes with the first driver
        raise DeviceError(f"OpenCL cannot be loaded: {error}", remedy="install your GPU's driver") from error


def _check(name: str) -> None:
    """Raise DeviceError unless an OpenCL device passes the self-test."""
    missing = _drivers().find(name).missing
    if missing:
        raise DeviceError(f"it lacks {' and '.join(missing)}")
    if name in _caught:
        raise DeviceError("it has given a wrong result before")
    try:
        self_test.check(name)
    except self_test.SelfTestError as error:
        raise DeviceError(error.what) from error


def _digests(arrays: Mapping[str, Array]) -> list[str]:
    return [self_test.digest(array) for array in arrays.values()]


def _warn(device: str, error: DeviceError) -> None:
    logger.warning("computing on the CPU instead of the device %s: %s", device, str(error))
