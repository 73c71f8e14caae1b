"""Create the executor for a device, and count the memory that it needs."""

from collections.abc import Iterable, Mapping

from hydra_node.compute.exact.execution import CPU, REFERENCE, Executor
from hydra_node.compute.exact.graph import Graph
from hydra_node.compute.exact.weights import Encoding, Frozen


def executor(
    frozen: Mapping[str, Frozen], device: str = CPU, threads: int = 1, *, cache_weights: bool = True
) -> Executor:
    """Create an executor that runs graphs on a device, without testing that the device computes correctly.

    Use `devices.tested_executor` wherever stake depends on the result.

    Args:
        frozen: The inputs that never change, such as a base model's weights.
        device: `CPU`, `REFERENCE`, or a GPU such as "cuda:0" or "opencl:0".
        threads: The number of threads that the CPU's kernels use.
        cache_weights: Whether the CPU's kernels keep the frozen operands of matrix products in quantized form, which
            takes about 4 bytes for each element. Otherwise those are quantized for each product, which takes longer.

    Raises:
        DeviceError: The GPU does not exist, or cannot give the right bits.
    """
    # Each implementation needs Numba, torch or a GPU's driver, which are slow to import or optional.
    if device == CPU:
        from hydra_node.compute.exact.fused.executor import FusedExecutor

        return FusedExecutor(frozen, threads, cache_weights)
    if device == REFERENCE:
        from hydra_node.compute.exact.reference import ReferenceExecutor

        return ReferenceExecutor(frozen, REFERENCE)
    from hydra_node.compute.exact.gpu.executor import GpuExecutor

    return GpuExecutor(frozen, device)


def memory_bytes(graphs: Iterable[Graph], encodings: Mapping[str, Encoding], *, cache_weights: bool = True) -> int:
    """Return the bytes that a CPU executor allocates to run `graphs`, apart from their inputs and outputs.

    Nothing is run.

    Args:
        graphs: The graphs that one executor runs.
        encodings: How each of the executor's frozen inputs is stored, by name.
        cache_weights: Whether the executor keeps frozen operands in quantized form.
    """
    from hydra_node.compute.exact.fused import planner

    plans = [planner.plan(graph, encodings, cache_weights=cache_weights) for graph in graphs]
    derived = {slot for plan in plans for slot in plan.slots if isinstance(slot, planner.DerivedWeight)}
    arena = max((plan.arena_bytes for plan in plans), default=0)
    code = sum(plan.code.nbytes for plan in plans)
    return arena + code + sum(weight.nbytes for weight in derived)


def gpu_working_bytes(graph: Graph, encodings: Mapping[str, Encoding]) -> int:
    """Return the least memory that a GPU needs to run a graph, apart from the frozen inputs. No GPU is needed.

    Raises:
        DeviceError: The graph cannot run on a GPU.
    """
    from hydra_node.compute.exact.gpu import planner

    return planner.plan(graph, encodings).working_bytes
