"""Choose the fastest way to run a program within the memory of the smallest machine that should train it.

Two measures save memory. Both cost time, and neither changes a bit of a result:

1. Frozen weights can be quantized again for each micro-batch, instead of being cached in their quantized form.
2. Activations can be recomputed in the backward pass (Chen et al. 2016, arXiv 1604.06174), for up to one more forward
   pass. This is decided separately for each *bucket*, which is one of the traced shapes of a micro-batch.

A third measure changes the model, so it is taken only if those two are not enough, or if the sponsor asks for it:
rounding the frozen weights to 8 or 4 bits.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from hydra_node.compute.engine.frozen_stage import rounded_states, split_graph
from hydra_node.compute.engine.profiler import executor_bytes, vector_bytes
from hydra_node.compute.engine.program import Graphs, describe_frozen, frozen_stream_bytes
from hydra_node.compute.exact.backends import gpu_working_bytes
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.fused.instructions import LANES
from hydra_node.compute.exact.graph import Graph, Operator, Shape
from hydra_node.compute.exact.recomputation import with_recomputation
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, lossless_encoding
from hydra_node.models.options import WEIGHT_BITS, InvalidRequestError
from hydra_node.system.memory import CARD_SHARE, MEMORY_SHARE, USABLE_SHARE

MIN_COMPACT_SIZE = 1 << 12  # smaller matrices would save next to nothing
RARE_SHARE = 0.25  # of the tokens, whose recomputation slows a job by less than a tenth
JOB_SHARE = MEMORY_SHARE * USABLE_SHARE
"""The fraction of a machine's advertised memory, such as 8 GB, that a job may use.

Validators apply the same fraction to the network's memory limit when they decide whether a job is too large.
"""


@dataclass(frozen=True)
class Budget:
    """The memory within which a job's program must run, in bytes.

    Attributes:
        machine_bytes: The nominal memory of the smallest machine, of which a job may use JOB_SHARE.
        batch_bytes: The memory that the samples of one step take.
        ceiling_bytes: The largest `machine_bytes` that the network allows. It only affects the advice in an error.
        aimed_bytes: What the job should stay within even on a larger machine, if it can.
        device_bytes: The nominal memory of the smallest GPU, of which a job may use CARD_SHARE. Infinite without GPUs.
        weight_bits: One of WEIGHT_BITS for the frozen weights, or None for the most that fit.
    """

    machine_bytes: float = math.inf
    batch_bytes: int = 0
    ceiling_bytes: float = math.inf
    aimed_bytes: float = math.inf
    device_bytes: float = math.inf
    weight_bits: int | None = None


class MemoryPlan(NamedTuple):
    """One way to store and run a job's program, with the memory that it takes.

    Attributes:
        graphs: The graphs to run, by the padded length of their micro-batches.
        recomputed: The lengths whose gradient graphs recompute their activations instead of keeping them.
        encodings: The number format in which each frozen tensor is stored, by name.
        cache_weights: Whether trainers keep the quantized form of the frozen weights between micro-batches.
        nbytes: The memory of the frozen tensors, the graphs and their executor.
        device_bytes: All the memory that it takes on a GPU, or 0 if the budget has no GPU.
    """

    graphs: Mapping[int, Graphs]
    recomputed: frozenset[int]
    encodings: Mapping[str, Encoding]
    cache_weights: bool
    nbytes: int
    device_bytes: int = 0

    @property
    def bits(self) -> int:
        """The bits to which frozen weights are rounded: 8 or 4, or 16 if they are as published."""
        return min([16, *(encoding.bits for encoding in self.encodings.values())])

    def slowdowns(self, *, has_frozen_weights: bool) -> list[str]:
        """Return a phrase for each way in which this plan trades time for memory, like "recompute activations"."""
        phrases = []
        if has_frozen_weights and not self.cache_weights:
            phrases.append("convert the frozen weights again for each micro-batch")
        if self.recomputed and not self.cache_weights:  # with the cache, that is only done for rare samples
            phrases.append("recompute activations")
        return phrases


def fastest_fitting_plan(
    graphs: Mapping[int, Graphs],
    frozen: Mapping[str, Frozen],
    parameters: int,
    budget: Budget,
    lengths: Sequence[int] = (),
) -> MemoryPlan:
    """Return the fastest plan with the most bits that fits a `budget`, given the number of trainable `parameters`.

    `candidate_plans` describes the other arguments.

    Raises:
        InvalidRequestError: No plan fits, or the budget asks for fewer bits and the model has no weight to round.
    """
    search = _Search(graphs, frozen, lengths)
    choices = [budget.weight_bits] if budget.weight_bits else list(WEIGHT_BITS)
    can_round = any(encoding.is_lossy for encoding in search.encodings(min(WEIGHT_BITS)).values())
    if not can_round:
        if choices[0] != max(WEIGHT_BITS):
            raise InvalidRequestError(
                "--weight-bits has no effect, because this job has no large frozen weights",
                remedy="remove --weight-bits, or freeze a pretrained model with --lora",
            )
        choices = choices[:1]
    fixed_bytes = vector_bytes(parameters) + budget.batch_bytes
    room = JOB_SHARE * budget.machine_bytes - fixed_bytes
    device_room = CARD_SHARE * budget.device_bytes
    for bits in choices:
        # Planning a large model takes seconds. The last choice is planned anyway, so that a refusal has its figures.
        if bits != choices[-1] and search.stored_bytes(bits) > min(room, device_room):
            continue
        for plan in search.candidates(bits, room):
            fits_host = plan.nbytes <= min(room, budget.aimed_bytes - fixed_bytes)
            if fits_host and (sized := search.with_device_bytes(plan, budget)).device_bytes <= device_room:
                return sized
        plan = search.with_device_bytes(plan, budget)
        if plan.nbytes <= room and plan.device_bytes <= device_room:  # only the aim is missed, which is worth no bits
            return plan
    raise _refusal(budget, plan, fixed_bytes, could_round=can_round and bits > min(WEIGHT_BITS))


def candidate_plans(
    graphs: Mapping[int, Graphs], frozen: Mapping[str, Frozen], lengths: Sequence[int] = (), bits: int = 16
) -> Iterator[MemoryPlan]:
    """Yield the ways to run a program, from the fastest to the one that takes the least memory.

    Args:
        graphs: The traced graphs, by the padded length of their micro-batches.
        frozen: The frozen weights and the graphs' constants, by input name.
        lengths: The length of each of the job's samples, if that is known.
        bits: One of WEIGHT_BITS for the frozen weights.
    """
    return _Search(graphs, frozen, lengths).candidates(bits)


class _Search:
    """Makes the plans for one program, and translates or rewrites none of its graphs twice.

    Executors need the same working memory whatever the bits of a compact weight, so that is counted once, in 16 bits.
    """

    def __init__(self, graphs: Mapping[int, Graphs], frozen: Mapping[str, Frozen], lengths: Sequence[int]) -> None:
        self._graphs = graphs
        self._frozen = frozen
        self._lengths = lengths
        self._all_graphs = [graph for pair in graphs.values() for graph in pair]
        self._matrices = _compact_matrices(self._all_graphs, frozen)
        self._lossless = dict.fromkeys(frozen, Encoding.FLOAT32)
        self._lossless |= {name: lossless_encoding(frozen[name]) for name in self._matrices}
        self._recomputing: dict[int, Graphs] = {}
        self._gpu_bytes: dict[Graph, int] = {}

    def encodings(self, bits: int) -> dict[str, Encoding]:
        return self._lossless | rounded_encodings(self._all_graphs, self._matrices, bits)

    def stored_bytes(self, bits: int) -> int:
        return frozen_stream_bytes(describe_frozen(self._frozen, self.encodings(bits)))

    def candidates(self, bits: int, room: float = math.inf) -> Iterator[MemoryPlan]:
        """Like `candidate_plans`, but skip those with a cache that certainly exceeds `room` bytes."""
        encodings, stored_bytes = self.encodings(bits), self.stored_bytes(bits)

        def make_plan(recomputed: frozenset[int], *, caches: bool = False) -> MemoryPlan:
            graphs = {**self._graphs, **{bucket: self._with_recomputation(bucket) for bucket in recomputed}}
            return MemoryPlan(graphs, recomputed, encodings, caches, stored_bytes + self._working(graphs, caches))

        # Quantizing a weight again takes the time of a few dozen tokens, whereas recomputation repeats the work for
        # every token. So the cache is given up before anything is recomputed, except for rare, long samples.
        if stored_bytes + self._least_cache_bytes() <= room:
            yield make_plan(frozenset(), caches=True)
            if rare := rare_buckets(sorted(self._graphs), self._lengths):
                yield make_plan(rare, caches=True)
        recomputed: frozenset[int] = frozenset()
        smallest = make_plan(recomputed)
        yield smallest
        for bucket in sorted(self._graphs, key=lambda each: -self._working({each: self._graphs[each]}, caches=False)):
            recomputed |= {bucket}
            plan = make_plan(recomputed)
            if plan.nbytes < smallest.nbytes:
                smallest = plan
                yield plan

    def with_device_bytes(self, plan: MemoryPlan, budget: Budget) -> MemoryPlan:
        if budget.device_bytes == math.inf:
            return plan
        gradients = [pair.gradient for pair in plan.graphs.values()]  # an evaluation needs less
        for graph in gradients:
            if graph not in self._gpu_bytes:
                self._gpu_bytes[graph] = gpu_working_bytes(graph, self._lossless)
        return plan._replace(
            device_bytes=self.stored_bytes(plan.bits) + max(map(self._gpu_bytes.__getitem__, gradients))
        )

    def _working(self, graphs: Mapping[int, Graphs], caches: bool) -> int:
        return executor_bytes([graph for pair in graphs.values() for graph in pair], self._lossless, caches)

    def _least_cache_bytes(self) -> int:
        """Return a lower bound on the cache, which has two bytes for each element of each view that is multiplied."""
        graph = self._all_graphs[0]
        operands = {view for node in graph.nodes if node.operator is Operator.MATMUL for view in node.operands}
        return 2 * sum(view.size for view in operands if graph.nodes[view.node].name in self._frozen)

    def _with_recomputation(self, bucket: int) -> Graphs:
        if bucket not in self._recomputing:
            pair = self._graphs[bucket]
            # The frozen layers' result is kept where a machine may have it on disk.
            kept = rounded_states(pair.gradient, self._frozen) if split_graph(pair.gradient, self._frozen) else set()
            self._recomputing[bucket] = pair._replace(gradient=with_recomputation(pair.gradient, kept))
        return self._recomputing[bucket]


def rare_buckets(buckets: Sequence[int], lengths: Sequence[int]) -> frozenset[int]:
    """Return the longest of some ascending `buckets`, as far as they hold at most RARE_SHARE of the samples' tokens."""
    allowed = RARE_SHARE * sum(lengths)
    beyond = {longer: sum(each for each in lengths if each > shorter) for shorter, longer in pairwise(buckets)}
    return frozenset(bucket for bucket, tokens in beyond.items() if lengths and tokens <= allowed)


def _compact_matrices(graphs: Sequence[Graph], frozen: Mapping[str, Frozen]) -> dict[str, Shape]:
    """Return the shape of each frozen tensor that is worth storing in fewer than 32 bits, by name."""
    # An executor would keep a float32 copy of a weight that anything but products and lookups read.
    widened = {graph.nodes[index].name for graph in graphs for index in planner.read_as_float32(graph)}
    matrices = {}
    for name, weight in frozen.items():
        is_float = isinstance(weight, CompactWeight) or weight.dtype.kind == "f"
        is_matrix = is_float and len(weight.shape) >= 2 and weight.size >= MIN_COMPACT_SIZE
        if is_matrix and name.startswith("state/") and name not in widened:
            matrices[name] = weight.shape
    return matrices


def rounded_encodings(graphs: Sequence[Graph], matrices: Mapping[str, Shape], bits: int) -> dict[str, Encoding]:
    """Return the encoding of those frozen `matrices` of some graphs that are rounded in a job with so many `bits`.

    Embeddings keep 8 bits, and so does an output layer, which is known by having their shape. Their errors reach the
    result directly, and no adapter lies on them.
    """
    if bits == max(WEIGHT_BITS):
        return {}
    tables = {
        graph.nodes[node.operands[0].node].name
        for graph in graphs
        for node in graph.nodes
        if node.operator is Operator.GATHER
    }
    table_shapes = {matrices[name] for name in tables & matrices.keys()}
    return {
        name: Encoding.BLOCK8 if bits == 8 or shape in table_shapes else Encoding.BLOCK4
        for name, shape in matrices.items()
        # A CPU would read other rows an element at a time.
        if next((length for length in reversed(shape) if length > 1), 1) % LANES == 0
    }


def _refusal(budget: Budget, smallest: MemoryPlan, fixed_bytes: int, *, could_round: bool) -> InvalidRequestError:
    """Explain that not even the `smallest` plan fits."""
    shrink = "use a smaller --max-length or --micro-batch, fewer trainable parameters (see --lora) or a smaller model"
    shrink = f"remove --weight-bits, or {shrink}" if could_round else shrink
    even = f"even with frozen weights in {smallest.bits} bits, " if smallest.bits < max(WEIGHT_BITS) else ""
    least_bytes = fixed_bytes + smallest.nbytes
    if least_bytes <= JOB_SHARE * budget.machine_bytes:
        return InvalidRequestError(
            f"the job does not fit a card with {budget.device_bytes / 1e9:g} GB: {even}it needs at least "
            f"{smallest.device_bytes / 1e9:.2f} GB, and may use {CARD_SHARE * budget.device_bytes / 1e9:.2f} GB of it",
            remedy=f"pass --card {math.ceil(smallest.device_bytes / CARD_SHARE / 1e9)}, or {shrink}",
        )
    needed_gb = math.ceil(least_bytes / JOB_SHARE / 1e9)
    ceiling_gb = budget.ceiling_bytes / 1e9
    if needed_gb <= ceiling_gb:
        remedy = f"pass --memory {needed_gb}, which excludes smaller machines; or {shrink}"
    else:
        remedy = f"this network's validators may have only {ceiling_gb:g} GB, so {shrink}"
    return InvalidRequestError(
        f"the job does not fit a machine with {budget.machine_bytes / 1e9:g} GB of memory: {even}it needs at least "
        f"{least_bytes / 1e9:.2f} GB, and may use {JOB_SHARE * budget.machine_bytes / 1e9:.2f} GB of such a machine",
        remedy=remedy,
    )
