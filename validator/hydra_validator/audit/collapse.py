"""Choose where to measure a model's capacity, since a degenerate model's gradients are cheap (decision 0081)."""

from collections.abc import Iterator, Sequence
from itertools import groupby
from typing import NamedTuple

from hydra_validator.audit.rounds import Facts, Post
from hydra_validator.audit.sampling import uniform

BORDERLINE_BITS = 0.02  # from the floor, within which another machine might decide otherwise


class Probe(NamedTuple):
    """A measurement after the new step `last`, on which the steps from `first` on depend. Both are indices."""

    first: int
    last: int
    seed: bytes


def draw_probes(facts: Facts, first_step: int, posts: Sequence[Sequence[Post]], attested: int) -> Iterator[Probe]:
    """Yield two probes per segment: at its end, and at a random step, because the model could be restored for the end.

    Args:
        first_step: The number of the first new step.
        posts: For each new step, the posts that seed its draws.
        attested: How many of these steps are attested. They have passed their probes, and must not be voided.
    """
    size = facts.terms.round_steps  # longer posts count as several segments
    keys = [(each, step - (step - each[0].steps[0]) % size) for step, each in enumerate(posts, first_step)]
    for (seeding, start), group in groupby(range(attested, len(keys)), keys.__getitem__):
        steps = list(group)
        for seed in (facts.seed(post.block) for post in seeding):
            inner = steps[int(uniform(seed, "probe", start, "") * len(steps))]
            yield from (Probe(steps[0], last, seed + b"%d" % start) for last in {inner, steps[-1]})
