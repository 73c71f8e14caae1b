"""Choose the fastest way to run a program within the memory of the smallest machine that should train it.

Two measures save memory. Both cost time, and neither changes a bit of a result:

1. Frozen weights can be quantized again for each micro-batch, instead of being cached in their quantized form.
2. Activations can be recomputed in the backward pass (Chen et al. 2016, arXiv 1604.06174), for up to one more forward
   pass. This is decided separately for each *bucket*, which is one of the traced shapes of a micro-batch.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

from hydra_node.compute.engine.frozen_stage import rounded_states, split_graph
from hydra_node.compute.engine.profiler import executor_bytes, vector_bytes
from hydra_node.compute.engine.program import Graphs, describe_frozen, frozen_stream_bytes
from hydra_node.compute.exact.fused import planner
from hydra_node.compute.exact.recomputation import with_recomputation
from hydra_node.compute.exact.weights import CompactWeight, Encoding, Frozen, lossless_encoding
from hydra_node.models.options import InvalidRequestError
from hydra_node.system.memory import MEMORY_SHARE, USABLE_SHARE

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
    """

    machine_bytes: float = math.inf
    batch_bytes: int = 0
    ceiling_bytes: float = math.inf
    aimed_bytes: float = math.inf


class MemoryPlan(NamedTuple):
    """One way to store and run a job's program, with the memory that it takes.

    Attributes:
        graphs: The graphs to run, by the padded length of their micro-batches.
        recomputed: The lengths whose gradient graphs recompute their activations instead of keeping them.
        encodings: The number format in which each frozen tensor is stored, by name.
        cache_weights: Whether trainers keep the quantized form of the frozen weights between micro-batches.
        nbytes: The memory of the frozen tensors, the graphs and their executor.
    """

    graphs: Mapping[int, Graphs]
    recomputed: frozenset[int]
    encodings: Mapping[str, Encoding]
    cache_weights: bool
    nbytes: int

    def slowdowns(self, *, has_frozen_weights: bool) -> list[str]:
        """Return a phrase for each way in which this plan trades time for memory, like "recompute activations"."""
        phrases = []
        if has_frozen_weights and not self.cache_weights:
            phrases.append("convert the frozen weights again for each micro-batch")
        if self.recomputed and not self.cache_weights:  # with the cache, that is only done for rare samples
            phrases.append("recompute activations")
        return phrases


def candidate_plans(
    graphs: Mapping[int, Graphs], frozen: Mapping[str, Frozen], lengths: Sequence[int] = ()
) -> Iterator[MemoryPlan]:
    """Yield the ways to run a program, from the fastest to the one that takes the least memory.

    Args:
        graphs: The traced graphs, by the padded length of their micro-batches.
        frozen: The frozen weights and the graphs' constants, by input name.
        lengths: The length of each of the job's samples, if that is known.
    """
    encodings = _choose_encodings(graphs, frozen)
    stored_bytes = frozen_stream_bytes(describe_frozen(frozen, encodings))

    def make_plan(graphs: Mapping[int, Graphs], recomputed: frozenset[int], *, caches: bool = False) -> MemoryPlan:
        running_bytes = executor_bytes([graph for pair in graphs.values() for graph in pair], encodings, caches)
        return MemoryPlan(graphs, recomputed, encodings, caches, stored_bytes + running_bytes)

    def recomputing(pair: Graphs) -> Graphs:
        # The frozen layers' result is kept where a machine may have it on disk.
        kept = rounded_states(pair.gradient, frozen) if split_graph(pair.gradient, frozen) else set()
        return pair._replace(gradient=with_recomputation(pair.gradient, kept))

    # Quantizing a weight again takes the time of a few dozen tokens, whereas recomputation repeats the work for every
    # token. So the cache is given up before anything is recomputed, except for the longest samples if they are rare.
    recomputed: frozenset[int] = frozenset()
    yield make_plan(graphs, recomputed, caches=True)
    if rare := rare_buckets(sorted(graphs), lengths):
        lean = {each: recomputing(graphs[each]) for each in rare}
        yield make_plan({**graphs, **lean}, rare, caches=True)
    smallest = make_plan(graphs, recomputed)
    yield smallest
    sizes = {bucket: make_plan({bucket: pair}, recomputed).nbytes for bucket, pair in graphs.items()}
    for bucket in sorted(sizes, key=lambda bucket: -sizes[bucket]):
        graphs = {**graphs, bucket: recomputing(graphs[bucket])}
        recomputed |= {bucket}
        plan = make_plan(graphs, recomputed)
        if plan.nbytes < smallest.nbytes:
            smallest = plan
            yield plan


def rare_buckets(buckets: Sequence[int], lengths: Sequence[int]) -> frozenset[int]:
    """Return the longest of some ascending `buckets`, as far as they hold at most RARE_SHARE of the samples' tokens."""
    allowed = RARE_SHARE * sum(lengths)
    beyond = {longer: sum(each for each in lengths if each > shorter) for shorter, longer in pairwise(buckets)}
    return frozenset(bucket for bucket, tokens in beyond.items() if lengths and tokens <= allowed)


def first_fitting_plan(plans: Iterable[MemoryPlan], parameters: int, budget: Budget) -> MemoryPlan:
    """Return the first of the `candidate_plans` that fits the `budget`, given the number of trainable `parameters`.

    Raises:
        InvalidRequestError: No plan fits.
    """
    fixed_bytes = vector_bytes(parameters) + budget.batch_bytes
    for plan in plans:
        if fixed_bytes + plan.nbytes <= min(JOB_SHARE * budget.machine_bytes, budget.aimed_bytes):
            return plan
    if fixed_bytes + plan.nbytes <= JOB_SHARE * budget.machine_bytes:
        return plan
    raise _refusal(budget, fixed_bytes + plan.nbytes)


def _choose_encodings(graphs: Mapping[int, Graphs], frozen: Mapping[str, Frozen]) -> dict[str, Encoding]:
    """Choose the smallest number format for each frozen tensor that changes none of its values."""
    encodings = dict.fromkeys(frozen, Encoding.FLOAT32)
    # An executor would keep a float32 copy of a weight that anything but products and lookups read.
    widened = set()
    for graph in (graph for pair in graphs.values() for graph in pair):
        widened |= {graph.nodes[index].name for index in planner.read_as_float32(graph)}
    for name, weight in frozen.items():
        is_float = isinstance(weight, CompactWeight) or weight.dtype.kind == "f"
        is_matrix = is_float and len(weight.shape) >= 2 and weight.size >= MIN_COMPACT_SIZE
        if is_matrix and name.startswith("state/") and name not in widened:
            encodings[name] = lossless_encoding(weight)
    return encodings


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
