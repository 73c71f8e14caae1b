"""Choose the fastest way to run a program within the memory of the smallest machine that should train it.

Two things save memory. Both cost time, and neither changes a bit of a result:

1. Not caching the quantized form of frozen weights costs time in every micro-batch.
2. Recomputing activations costs up to one more forward pass, in those buckets that need it.

A job for browsers also recomputes as far as a phone's tab requires. Browsers decide about caching for themselves.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.compute.engine import frozen as frozen_files
from hydra_node.compute.engine import tab_memory
from hydra_node.compute.engine.profiler import executor_bytes, vector_bytes
from hydra_node.compute.engine.program import Graphs
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.graph import Graph, Operator
from hydra_node.compute.exact.recomputation import with_recomputation
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, lossless_encoding
from hydra_node.models.options import InvalidRequestError
from hydra_node.system.memory import MEMORY_SHARE, USABLE_SHARE

MIN_COMPACT_SIZE = 1 << 12  # smaller matrices would save next to nothing
QUANTIZING_OPERATIONS = 32  # multiply-adds that take as long as quantizing one weight
JOB_SHARE = MEMORY_SHARE * USABLE_SHARE
"""The fraction of a machine's nominal memory that a job may use. A deployment's ceiling uses the same."""


@dataclass(frozen=True)
class Budget:
    """What a program has to fit in.

    Attributes:
        machine_bytes: The nominal memory of the smallest machine, of which a job may use JOB_SHARE.
        batch_bytes: What the samples of one step take of that.
        ceiling_bytes: The most `machine_bytes` that the network allows.
        tab_bytes: What a browser's tab should not exceed.
    """

    machine_bytes: float = math.inf
    batch_bytes: int = 0
    ceiling_bytes: float = math.inf
    tab_bytes: float = math.inf


class MemoryPlan(NamedTuple):
    """One way to store and run a program.

    Attributes:
        graphs: The graphs of each bucket.
        recomputed: The buckets whose gradient graphs recompute their activations.
        encodings: How each frozen tensor is stored.
        cache_weights: As in the manifest.
        nbytes: The memory of the frozen tensors, the graphs and their executor.
    """

    graphs: Mapping[int, Graphs]
    recomputed: frozenset[int]
    encodings: Mapping[str, Encoding]
    cache_weights: bool
    nbytes: int

    def slowdowns(self, *, has_frozen_weights: bool) -> list[str]:
        """Return what trainers do that saves memory and costs time, as phrases for the sponsor."""
        phrases = []
        if has_frozen_weights and not self.cache_weights:
            phrases.append("convert the frozen weights again for each micro-batch")
        if self.recomputed:
            phrases.append("recompute activations")
        return phrases


class MemoryPlanner:
    """Compares the ways to run a program, without touching any activation.

    Args:
        graphs: The traced graphs of each bucket.
        frozen: The frozen weights and the graphs' constants, by input name.
    """

    def __init__(self, graphs: Mapping[int, Graphs], frozen: Mapping[str, Frozen]) -> None:
        self._graphs = graphs
        self._frozen = frozen
        self._recomputing: dict[int, Graphs] = {}

    def fastest(self, parameters: int, budget: Budget) -> MemoryPlan:
        """Return the fastest way to train within the memory `budget`, given the number of trainable `parameters`.

        Raises:
            InvalidRequestError: No plan fits.
        """
        fixed_bytes = vector_bytes(parameters) + budget.batch_bytes
        available = JOB_SHARE * budget.machine_bytes - fixed_bytes
        encodings = self._encodings()
        required = self._recomputed_for_tab(encodings, budget.tab_bytes)
        fitting = list(self._fitting(encodings, required, available))
        if not fitting:
            raise _refusal(budget, fixed_bytes + self.smallest(required).nbytes)
        return min(fitting, key=self._operations)

    def smallest(self, recomputed: frozenset[int] = frozenset()) -> MemoryPlan:
        """Return the plan that takes the least memory, among those in which at least these buckets are `recomputed`."""
        *_, last = self._plans(self._encodings(), recomputed, cache_weights=False)
        return last

    def _encodings(self) -> dict[str, Encoding]:
        encodings = dict.fromkeys(self._frozen, Encoding.FLOAT32)
        # An executor would keep a float32 copy of a weight that anything but products and lookups read.
        widened = set()
        for graph in (graph for pair in self._graphs.values() for graph in pair):
            widened |= {graph.nodes[index].name for index in planner.read_as_float32(graph)}
        for name, weight in self._frozen.items():
            is_float = isinstance(weight, CompactWeight) or weight.dtype.kind == "f"
            is_matrix = is_float and len(weight.shape) >= 2 and weight.size >= MIN_COMPACT_SIZE
            if is_matrix and name.startswith("state/") and name not in widened:
                encodings[name] = lossless_encoding(weight)
        return encodings

    def _fitting(
        self, encodings: Mapping[str, Encoding], required: frozenset[int], available: float
    ) -> Iterator[MemoryPlan]:
        """Yield the plans that fit with the least recomputation, with and without cached weights."""
        for cache_weights in (True, False):
            plans = self._plans(encodings, required, cache_weights)
            plan = next((each for each in plans if each.nbytes <= available), None)
            if plan is not None:
                yield plan
                if plan.recomputed == required:
                    return  # nothing that follows is faster

    def _plans(
        self, encodings: Mapping[str, Encoding], required: frozenset[int], cache_weights: bool
    ) -> Iterator[MemoryPlan]:
        """Yield ever smaller plans, in which the `required` buckets and ever more others recompute, largest first."""

        def memory(graphs: Mapping[int, Graphs]) -> int:
            return executor_bytes([graph for pair in graphs.values() for graph in pair], encodings, cache_weights)

        stored_bytes = frozen_files.stream_bytes(frozen_files.describe(self._frozen, encodings))
        graphs = {**self._graphs, **{bucket: self._with_recomputation(bucket) for bucket in required}}
        recomputed = required
        plan = MemoryPlan(graphs, recomputed, encodings, cache_weights, stored_bytes + memory(graphs))
        yield plan
        for bucket in sorted(graphs, key=lambda bucket: -memory({bucket: self._graphs[bucket]})):
            graphs = graphs | {bucket: self._with_recomputation(bucket)}
            recomputed |= {bucket}
            nbytes = stored_bytes + memory(graphs)
            if nbytes < plan.nbytes:
                plan = MemoryPlan(graphs, recomputed, encodings, cache_weights, nbytes)
                yield plan

    def _recomputed_for_tab(self, encodings: Mapping[str, Encoding], limit: float) -> frozenset[int]:
        """Return the fewest buckets that must recompute for a tab to take `limit` bytes, or as few as it can."""
        if limit == math.inf:
            return frozenset()

        def memory(*graphs: Graph) -> int:
            return tab_memory.tab_bytes(graphs, encodings, cache_weights=False)

        gradients = {bucket: pair.gradient for bucket, pair in self._graphs.items()}
        recomputed: frozenset[int] = frozenset()
        sizes = {recomputed: memory(*gradients.values())}
        for bucket in sorted(gradients, key=lambda bucket: -memory(gradients[bucket])):
            if sizes[recomputed] <= limit:
                break
            gradients[bucket] = self._with_recomputation(bucket).gradient
            recomputed |= {bucket}
            sizes[recomputed] = memory(*gradients.values())
        return min(sizes, key=lambda buckets: sizes[buckets])

    def _with_recomputation(self, bucket: int) -> Graphs:
        if bucket not in self._recomputing:
            pair = self._graphs[bucket]
            self._recomputing[bucket] = pair._replace(gradient=with_recomputation(pair.gradient))
        return self._recomputing[bucket]

    def _operations(self, plan: MemoryPlan) -> float:
        total = 0.0
        for pair in plan.graphs.values():
            quantizing = 0 if plan.cache_weights else QUANTIZING_OPERATIONS * self._multiplied_weights(pair.gradient)
            total += pair.gradient.operations + quantizing
        return total

    def _multiplied_weights(self, graph: Graph) -> int:
        """Return the frozen elements that the products of a graph read, counting each product anew."""
        operands = [view for node in graph.nodes if node.operator is Operator.MATMUL for view in node.operands]
        return sum(view.size for view in operands if graph.nodes[view.node].name in self._frozen)


def _refusal(budget: Budget, least_bytes: int) -> InvalidRequestError:
    """Explain that no plan fits, given the least that the job needs."""
    needed_gb = math.ceil(least_bytes / JOB_SHARE / 1e9)
    ceiling_gb = budget.ceiling_bytes / 1e9
    shrink = "use a smaller --max-length or --micro-batch, fewer trainable parameters (see --lora) or a smaller model"
    if needed_gb <= ceiling_gb:
        remedy = f"pass --memory {needed_gb}, which excludes smaller machines; or {shrink}"
    else:
        remedy = f"this network's validators may have only {ceiling_gb:g} GB, so {shrink}"
    return InvalidRequestError(
        f"the job does not fit a machine with {budget.machine_bytes / 1e9:g} GB of memory: it needs at least "
        f"{least_bytes / 1e9:.2f} GB, and may use {JOB_SHARE * budget.machine_bytes / 1e9:.2f} GB of such a machine",
        remedy=remedy,
    )
