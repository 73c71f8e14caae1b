"""The interface for running graphs.

All executors give the same bits, and differ only in their speed and their device.
"""

import abc
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextvars import ContextVar
from typing import NamedTuple

import numpy as np

from hydra_node.compute.exact.graph import Array, DType, Graph, TensorType
from hydra_node.compute.exact.weights import CompactWeight, Frozen
from hydra_node.errors import HydraError

CPU = "cpu"
"""The device name that selects the fast executor for CPUs, which runs compiled kernels."""
REFERENCE = "reference"
"""The device name that selects the slow reference executor, which defines the results with plain torch on the CPU."""

cancellation_check = ContextVar[Callable[[], object]]("cancellation_check", default=lambda: None)
"""A function that executors call before each run of a graph, and on the CPU about once a second during a long run.

Set it to throttle or cancel the computations of the current thread. It may sleep, or raise
`concurrent.futures.CancelledError`, which leaves the output arrays partly updated.
"""

_DTYPES = {dtype: np.dtype(dtype.value) for dtype in DType}


class DeviceError(HydraError):
    """A GPU is missing, has failed, or cannot run a graph.

    No output has changed, so the CPU can run it instead.
    """


class WrongResultError(DeviceError):
    """A GPU has computed a wrong bit, so nothing else that it has computed can be trusted."""


class GraphRun(NamedTuple):
    """One pending run of a `graph`: its `inputs`, and the arrays (`totals`) to which its outputs are to be added."""

    graph: Graph
    inputs: Mapping[str, Array]
    totals: Mapping[str, Array]


class Executor(abc.ABC):
    """Runs the computation graphs of one model, whose frozen weights it holds. It is not thread-safe.

    Create it with `backends.executor` or `devices.tested_executor`.

    Attributes:
        device: The name of the device on which the next graph will run.
        device_seconds: The time for which it has kept a GPU busy so far.
        device_bytes: The memory that it holds on a GPU.
    """

    def __init__(self, frozen: Mapping[str, Frozen], device: str) -> None:
        self.device = device
        self.device_seconds = 0.0
        self.device_bytes = 0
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
            DeviceError: A GPU has failed.
        """
        arrays = self._checked_arrays(graph, inputs, totals)
        cancellation_check.get()()
        self._accumulate(graph, arrays, totals)

    def accumulate_in_order(self, runs: Iterable[GraphRun]) -> None:
        """Run several graphs as `accumulate` would one after another, such as all micro-batches of a step.

        A GPU copies an array that several `runs` share only once, so no input may change before this method returns.
        If it raises DeviceError, no total has changed.
        """
        for run in runs:
            self.accumulate(*run)

    def _checked_arrays(
        self, graph: Graph, inputs: Mapping[str, Array], totals: Mapping[str, Array]
    ) -> dict[str, Frozen]:
        """Return all inputs of a run, including the frozen ones, after making the checks that `accumulate` lists."""
        arrays: dict[str, Frozen] = {**inputs, **self._frozen}
        _check_arrays(graph.inputs, arrays)
        _check_arrays(graph.output_types, totals)
        for name in graph.outputs:
            if not totals[name].flags.writeable:
                raise HydraError(f"the array for {name!r} is read-only")
        # Loading some libraries switches the processor to flushing subnormals, at any time. So this is checked for each
        # run.
        if sys.float_info.min / 2 == 0:
            raise HydraError(
                "this thread flushes subnormal numbers to zero, so its results would differ from other machines'",
                remedy="call torch.set_flush_denormal(False), or do not import libraries built with -ffast-math",
            )
        return arrays

    def accumulate_each(self, runs: Sequence[GraphRun], spare_bytes: int) -> None:
        """Run several graphs and add their outputs to their own `totals`, in any order and perhaps in parallel threads.

        No two of the `runs` may share an output array. `spare_bytes` is the memory that running them in parallel may
        take beyond what the largest run needs alone.
        """
        for run in runs:
            self.accumulate(*run)

    def run(self, graph: Graph, inputs: Mapping[str, Array]) -> dict[str, Array]:
        """Run a graph on its non-frozen `inputs`, and return its outputs by name in new arrays.

        See `accumulate` for errors.
        """
        totals = zero_totals(graph)
        self.accumulate(graph, inputs, totals)
        return totals

    def release(self) -> None:  # noqa: B027  only a GPU has anything to release
        """Free all memory that this executor holds on a GPU. Its next run takes the memory again."""

    @abc.abstractmethod
    def _accumulate(self, graph: Graph, arrays: Mapping[str, Frozen], totals: Mapping[str, Array]) -> None:
        """Do the work of `accumulate` on checked arrays, which include the frozen ones."""


def zero_totals(graph: Graph) -> dict[str, Array]:
    """Return an array of zeros for each output of a graph, by name."""
    return {name: np.zeros(shape, dtype.value) for name, (dtype, shape) in graph.output_types.items()}


def _check_arrays(types: Mapping[str, TensorType], arrays: Mapping[str, Frozen]) -> None:
    """Raise HydraError unless `arrays` has a matching, C-contiguous array for each of `types`."""
    for name, expected in types.items():
        array = arrays.get(name)
        if isinstance(array, CompactWeight):
            dtype = _DTYPES[DType.FLOAT]
        elif not isinstance(array, np.ndarray):
            raise HydraError(f"there is no array for {name!r}", expected=str(expected))
        elif not (array.flags.c_contiguous and array.flags.aligned):
            raise HydraError(f"{name!r} is not contiguous and aligned", remedy="pass a copy of it")
        else:
            dtype = array.dtype
        if dtype != _DTYPES[expected.dtype] or array.shape != expected.shape:
            raise HydraError(f"{name!r} is {dtype}{list(array.shape)}", expected=str(expected))
