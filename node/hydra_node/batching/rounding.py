"""Round local batches to whole micro-batches, because a partly filled one takes as long as a full one.

With micro-batches of 8, a split of 17 and 15 samples takes half as long again as one of 16 and 16.
"""

import math
from collections.abc import Mapping

from hydra_node.batching.planner import BatchPlan

MIN_SAVING = 0.1
"""Of the step's time. Rounding moves pay between members, so it must be worth something."""


def round_to_micro_batches(plan: BatchPlan, micro_batch: int) -> BatchPlan:
    """Return the plan rounded by the largest remainder method, or unchanged if that would hardly shorten the step.

    The total stays the same, nobody computes more micro-batches than before, and nobody loses all of their work.
    """
    rounded = dict(plan.sizes)
    remainders = {member: size % micro_batch for member, size in plan.sizes.items() if size > micro_batch}
    unassigned = sum(remainders.values())
    for member in sorted(remainders, key=remainders.__getitem__, reverse=True):
        extra = min(micro_batch, unassigned)
        rounded[member] += extra - remainders[member]
        unassigned -= extra

    seconds_per_sample = {member: plan.seconds[member] / max(1, size) for member, size in plan.sizes.items()}

    def durations(sizes: Mapping[str, int]) -> dict[str, float]:
        padded = {member: micro_batch * math.ceil(size / micro_batch) for member, size in sizes.items()}
        return {member: size * seconds_per_sample[member] for member, size in padded.items()}

    before, after = durations(plan.sizes), durations(rounded)
    if max(after.values()) < (1 - MIN_SAVING) * max(before.values()):
        return BatchPlan(rounded, after)
    return plan
