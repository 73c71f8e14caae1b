"""Run graphs. Every executor gives the same bits: they differ only in speed and in the device that they use."""

import abc
import sys
from collections.abc import Collection, Iterable, Mapping

import numpy as np

from hydra_node.compute.exact.graph import Array, Graph, check_arrays
from hydra_node.errors import HydraError

REFERENCE = "reference"
"""The device name that selects the reference implementation on the CPU."""


class Executor(abc.ABC):
    """Runs the graphs of one model. It is not thread-safe. Create it with `executor`."""

    def __init__(self, frozen: Mapping[str, Array]) -> None:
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
        """
        arrays = {**inputs, **self._frozen}
        check_arrays(graph.inputs, arrays)
        check_arrays(graph.output_types, totals)
        for name in graph.outputs:
            if not totals[name].flags.writeable:
                raise HydraError(f"the array for {name!r} is read-only")
        if sys.float_info.min / 2 == 0:
            raise HydraError(
                "this thread flushes subnormal numbers to zero, so its results would differ from other machines'",
                remedy="call torch.set_flush_denormal(False), or do not import libraries built with -ffast-math",
            )
        self._accumulate(graph, arrays, totals)

    def run(self, graph: Graph, inputs: Mapping[str, Array]) -> dict[str, Array]:
        """Return a graph's outputs, added to zeros. See `accumulate`."""
        totals = {name: np.zeros(shape, dtype.value) for name, (dtype, shape) in graph.output_types.items()}
        self.accumulate(graph, inputs, totals)
        return totals

    @abc.abstractmethod
    def _accumulate(self, graph: Graph, arrays: Mapping[str, Array], totals: Mapping[str, Array]) -> None:
        """Do the work of `accumulate` on checked arrays, which include the frozen ones."""


def executor(frozen: Mapping[str, Array], device: str = "cpu", threads: int = 1) -> Executor:
    """Create an executor.

    Args:
        frozen: The inputs that never change, which the executor may keep in another form.
        device: "cpu" for the fused kernels. A torch GPU, or `REFERENCE`, for the reference implementation.
        threads: The number of threads that the fused kernels use.
    """
    # Each implementation needs one of Numba and torch, and importing either takes a second.
    if device == "cpu":
        from hydra_node.compute.exact.fused.executor import FusedExecutor

        return FusedExecutor(frozen, threads)
    from hydra_node.compute.exact.reference import ReferenceExecutor

    return ReferenceExecutor(frozen, "cpu" if device == REFERENCE else device)


def memory_bytes(graphs: Iterable[Graph], frozen_names: Collection[str]) -> int:
    """Count, without running anything, what a CPU executor allocates for `graphs` besides inputs and totals."""
    from hydra_node.compute.exact.fused import planner

    plans = [planner.plan(graph, frozen_names) for graph in graphs]
    packed_weights = {slot for plan in plans for slot in plan.slots if isinstance(slot, planner.PackedWeight)}
    arena = max((plan.arena_bytes for plan in plans), default=0)
    code = sum(plan.code.nbytes for plan in plans)
    return arena + code + sum(planner.packed_bytes(weight.view) for weight in packed_weights)
