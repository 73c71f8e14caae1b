"""Run graphs. Every executor gives the same bits: they differ only in speed and in the device that they use."""

import abc
import sys
from collections.abc import Callable, Collection, Iterable, Mapping
from contextvars import ContextVar

import numpy as np

from hydra_node.compute.exact.graph import Array, DType, Graph, TensorType
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen
from hydra_node.errors import HydraError

CPU = "cpu"
"""The device name that selects the fused kernels."""
REFERENCE = "reference"
"""The device name that selects the reference implementation, which runs on the CPU too."""

cancellation_check = ContextVar[Callable[[], object]]("cancellation_check", default=lambda: None)
"""Called before each run of a graph in this thread, and on the CPU about once a second during a long one.

It may pause, or raise `concurrent.futures.CancelledError`, which leaves the totals partly added to.
"""


class DeviceError(HydraError):
    """An OpenCL device cannot do the work. The totals are as they were, so the CPU can do it instead."""


class Executor(abc.ABC):
    """Runs the graphs of one model. It is not thread-safe. Create it with `executor`.

    Attributes:
        device: The name of the device on which the next graph will run.
    """

    def __init__(self, frozen: Mapping[str, Frozen], device: str) -> None:
        self.device = device
        self._frozen = frozen

    def accumulate(self, graph: Graph, inputs: Mapping[str, Array], totals: Mapping[str, Array]) -> None:
        """Run a graph, and add each output to the array of the same name in `totals`.

        Args:
            graph: The computation.
            inputs: The inputs that are not frozen. Names that the graph does not read are ignored.
            totals: Arrays that overlap neither each other nor an input.

        Raises:
            HydraError: An array is missing or read-only, or has the wrong type or shape.
            HydraError: A library has changed how this thread rounds.
            DeviceError: An OpenCL device has failed.
        """
        arrays: dict[str, Frozen] = {**inputs, **self._frozen}
        _check_arrays(graph.inputs, arrays)
        _check_arrays(graph.output_types, totals)
        for name in graph.outputs:
            if not totals[name].flags.writeable:
                raise HydraError(f"the array for {name!r} is read-only")
        if sys.float_info.min / 2 == 0:
            raise HydraError(
                "this thread flushes subnormal numbers to zero, so its results would differ from other machines'",
                remedy="call torch.set_flush_denormal(False), or do not import libraries built with -ffast-math",
            )
        cancellation_check.get()()
        self._accumulate(graph, arrays, totals)

    def run(self, graph: Graph, inputs: Mapping[str, Array]) -> dict[str, Array]:
        """Return a graph's outputs, added to zeros. See `accumulate`."""
        totals = {name: np.zeros(shape, dtype.value) for name, (dtype, shape) in graph.output_types.items()}
        self.accumulate(graph, inputs, totals)
        return totals

    @abc.abstractmethod
    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        """Do the work of `accumulate` on checked arrays, which include the frozen ones."""


def _check_arrays(types: Mapping[str, TensorType], arrays: Mapping[str, Frozen]) -> None:
    """Raise HydraError unless `arrays` has a matching, C-contiguous array for each of `types`."""
    for name, expected in types.items():
        array = arrays.get(name)
        if isinstance(array, CompactWeight):
            dtype = DType.FLOAT.value
        elif not isinstance(array, np.ndarray):
            raise HydraError(f"there is no array for {name!r}", expected=str(expected))
        elif not (array.flags.c_contiguous and array.flags.aligned):
            raise HydraError(f"{name!r} is not contiguous and aligned", remedy="pass a copy of it")
        else:
            dtype = str(array.dtype)
        if (dtype, array.shape) != expected:
            raise HydraError(f"{name!r} is {dtype}{list(array.shape)}", expected=str(expected))


def executor(
    frozen: Mapping[str, Frozen], device: str = CPU, threads: int = 1, *, cache_weights: bool = True
) -> Executor:
    """Create an executor, and trust its device. `devices.tested_executor` does not.

    Args:
        frozen: The inputs that never change.
        device: `CPU`, `REFERENCE`, or an OpenCL device such as "opencl:0".
        threads: The number of threads that the fused kernels use.
        cache_weights: Whether they keep the frozen operands of products in quantized form, which takes about 4 bytes
            for each element. Otherwise those are quantized for each product, which takes longer.

    Raises:
        DeviceError: The OpenCL device does not exist, or cannot compile the kernels.
    """
    # Each implementation needs one of Numba, torch and pyopencl, which are slow to import or optional.
    if device == CPU:
        from hydra_node.compute.exact.fused.executor import FusedExecutor

        return FusedExecutor(frozen, threads, cache_weights)
    if device == REFERENCE:
        from hydra_node.compute.exact.reference import ReferenceExecutor

        return ReferenceExecutor(frozen, REFERENCE)
    from hydra_node.compute.exact.opencl.executor import OpenCLExecutor

    return OpenCLExecutor.on(device, frozen)


def memory_bytes(
    graphs: Iterable[Graph],
    frozen_names: Collection[str],
    encodings: Mapping[str, Encoding] | None = None,
    *,
    cache_weights: bool = True,
) -> int:
    """Count, without running anything, what a CPU executor allocates for `graphs` besides inputs and totals.

    Args:
        graphs: The graphs that one executor runs.
        frozen_names: The names of its frozen inputs.
        encodings: How they are stored. The default is 32 bits.
        cache_weights: As for `executor`.
    """
    from hydra_node.compute.exact.fused import planner

    plans = [planner.plan(graph, frozen_names, encodings, cache_weights=cache_weights) for graph in graphs]
    derived = {slot for plan in plans for slot in plan.slots if isinstance(slot, planner.DerivedWeight)}
    arena = max((plan.arena_bytes for plan in plans), default=0)
    code = sum(plan.code.nbytes for plan in plans)
    return arena + code + sum(weight.nbytes for weight in derived)
