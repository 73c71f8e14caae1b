"""Create the executor for a device, and count the memory that it needs."""

from collections.abc import Iterable, Mapping

from hydra_node.compute.exact.execution import CPU, REFERENCE, Executor
from hydra_node.compute.exact.graph import Graph
from hydra_node.compute.exact.weights import Encoding, Frozen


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


def memory_bytes(graphs: Iterable[Graph], encodings: Mapping[str, Encoding], *, cache_weights: bool = True) -> int:
    """Count, without running anything, what a CPU executor allocates for `graphs` besides inputs and totals.

    Args:
        graphs: The graphs that one executor runs.
        encodings: The encoding of each frozen input.
        cache_weights: Whether the executor keeps frozen operands in quantized form.
    """
    from hydra_node.compute.exact.fused import planner

    plans = [planner.plan(graph, encodings, cache_weights=cache_weights) for graph in graphs]
    derived = {slot for plan in plans for slot in plan.slots if isinstance(slot, planner.DerivedWeight)}
    arena = max((plan.arena_bytes for plan in plans), default=0)
    code = sum(plan.code.nbytes for plan in plans)
    return arena + code + sum(weight.nbytes for weight in derived)
