"""Find false updates that make a model degenerate, so that its correct gradients are cheap (decision 0091)."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from hydra_node.datasets.errors import INVALID_DATA
from hydra_node.training.data.samples import InvalidSamplesError
from hydra_validator.audit.carryover import Carryover
from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.audit.sampling import uniform

if TYPE_CHECKING:
    from hydra_validator.audit.replay import Auditor

FLOOR = 1.5  # bits of the initial capacity that may be lost without an investigation
CERTAIN_DROP = 0.25  # in bits; a smaller drop below the floor is investigated with a proportional probability


class Probe(NamedTuple):
    """A measurement after the new step `last` of the segment that begins at `first`.

    Attributes:
        threshold: The drop in capacity since `first`, in bits, that is investigated.
        settled: Whether the pending momentum is applied first.
    """

    first: int
    last: int
    seed: bytes
    threshold: float
    settled: bool


def draw_probes(facts: Facts, first_step: int, posts: Sequence[Sequence[Post]]) -> Iterator[Probe]:
    """Yield two probes per segment, given the posts that seed the draws of each step from `first_step` on."""
    size = facts.terms.round_steps  # longer posts count as several segments
    keys = [(each, step - (step - each[0].steps[0]) % size) for step, each in enumerate(posts, first_step)]
    for (seeding, start), group in groupby(range(len(keys)), keys.__getitem__):
        steps = list(group)
        for post in seeding:
            seed, whole = facts.seed(post.block), first_step + steps[-1] in {post.steps[-1], start + size - 1}
            # Trainers could withhold results to split a drop into parts below a threshold that they already know.
            threshold = CERTAIN_DROP * uniform(seed, "drop", start, "") if whole else 0
            # They could also restore the model for the last step.
            inner = steps[int(uniform(seed, "probe", start, "") * len(steps))]
            yield Probe(steps[0], inner, seed + b"%d" % start, threshold, settled=False)
            yield Probe(steps[0], steps[-1], seed + b"%d" % start, threshold, settled=True)


def find_collapse(auditor: Auditor, carry: Carryover, probe: Probe, progress: Callable[[], None]) -> int | None:
    """Return the segment's first false step if retraining from there avoids most of a drop below the capacity floor.

    A large drop that retraining does not avoid lowers the floor in `carry`.
    """
    start, stop, seed = probe.first, probe.last + 1, probe.seed
    after = auditor.capacity(stop, stop, seed, progress, settled=probe.settled)
    if not after < auditor.initial_capacity - FLOOR - carry.halvings:  # also if either is NaN
        return None
    before = auditor.capacity(start, start, seed, progress, settled=True)
    if not before - after > (0 if carry.collapsed else probe.threshold):
        return None
    # Correct steps are never retrained, because training amplifies rounding errors.
    try:
        false = next((index for index in range(start, stop) if auditor.is_false(index, seed, progress)), stop)
        retrained = auditor.capacity(false, stop, seed, progress, settled=probe.settled)
    except (InvalidSamplesError, *INVALID_DATA):  # the sponsor's fault
        return None
    if retrained > (before + after) / 2:
        return false
    if probe.settled and before - retrained > 1:  # smaller drops are fluctuations, which trainers could collect
        carry.halvings += math.ceil(before - retrained)
    return None
