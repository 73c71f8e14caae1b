"""Turn a job's plan into two choices for the computers that are ready: a quick job, and one for a night.

A plan states what its default model and passes would take. A choice is the same request with other values for
`model`, `quick` and `epochs`. `jobs.planning.forecast` estimates its time.
"""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import msgspec

from hydra_node.compute.spec import TrainingSpec
from hydra_node.events import Plan
from hydra_node.jobs.planning.crowd import SHORT_JOB_SECONDS
from hydra_node.jobs.planning.forecast import Yardstick, job_seconds
from hydra_node.models.recipe import AUTO_MODEL, Variant
from hydra_node.networks.computers import Computer, ComputerState

QUICK_SECONDS = 3600
NIGHT_SECONDS = 8 * 3600
MIN_OVERNIGHT_PASSES = 2
"""The passes over the data that the default speech job must complete in one night in order to be offered for one.

With fewer, a quick job that finishes its training is the safer choice.
"""
MAX_EXTRA_PASSES = 2
"""The largest factor by which a job that is offered to run overnight multiplies the planned passes over the data.

Further passes rarely improve a model.
"""


class JobChoice(NamedTuple):
    """A model and a length of training that the organizer's page offers for a planned job, with the time that it takes.

    Attributes:
        model: The value for `JobRequest.model`.
        quick: The value for `TrainingOptions.quick`.
        epochs: The value for `TrainingOptions.epochs`, or None to keep the plan's.
        passes: The passes over the data that result from `epochs`.
        seconds: The estimated time of the training, without the downloads before it and the scoring after it.
        computers: The number of computers and browser tabs that the estimate counts. With 0, it is for one core.
        is_here: Whether the organizer's computer alone is to train, since it is as fast as all that are ready.
    """

    model: str
    quick: bool
    epochs: float | None
    passes: float
    seconds: int
    computers: int
    is_here: bool = False


def quick_and_overnight(
    plan: Plan, computers: Sequence[Computer], own: Computer | None = None
) -> tuple[JobChoice, JobChoice]:
    """Return the planned job cut to about an hour, and the best job that fits into a night.

    Each makes at least one pass over the data, however long that takes. Only `computers` that are ready count.
    Where the organizer's `own` computer alone is as fast, and the job is not short, that one trains it.
    """
    spec = TrainingSpec.make(**plan.spec)
    passes = spec.steps * spec.global_batch / plan.train_samples
    ready = [each for each in computers if each.state is ComputerState.READY]
    variants = msgspec.convert(plan.variants, list[Variant])
    planned = next((each for each in variants if each.is_planned), Variant(gigabytes=0, fits_tabs=spec.browsers))

    def fit(variant: Variant, limit: int, most_passes: float) -> JobChoice:
        helpers = [each for each in ready if variant.fits_tabs or not each.is_tab]

        def seconds_on(trainers: Sequence[Computer], count: float) -> float:
            cost = variant.mean_cost(count, max(1, len(trainers)))
            yardstick = Yardstick(plan.samples_per_s / cost, plan.core_speed, plan.micro_batch, plan.card)
            return count * job_seconds(spec, yardstick, trainers) / passes

        usual = passes * variant.relative_passes
        is_here = False
        if own and helpers and seconds_on(helpers, usual) >= max(seconds_on([own], usual), SHORT_JOB_SECONDS):
            is_here, helpers = True, [own]
        seconds = partial(seconds_on, helpers)
        options = [most_passes * usual, *range(math.ceil(most_passes * usual) - 1, 0, -1)]
        chosen = next((each for each in options if seconds(each) <= limit), options[-1])
        model = AUTO_MODEL if variant.model == planned.model else variant.model
        epochs = None if chosen == usual and model == AUTO_MODEL else round(chosen, 2)
        return JobChoice(model, variant.is_quick, epochs, chosen, round(seconds(chosen)), len(helpers), is_here)

    quick, best = next((each for each in variants if each.is_quick), planned), planned
    if ready and all(each.is_tab for each in ready) and not planned.fits_tabs:
        quick = best = next((each for each in variants if each.fits_tabs), planned)
    overnight = fit(best, NIGHT_SECONDS, MAX_EXTRA_PASSES)
    if overnight.passes < min(passes, MIN_OVERNIGHT_PASSES):
        overnight = fit(quick, NIGHT_SECONDS, MAX_EXTRA_PASSES)
    # A quick speech job spends its time on the first pass, and would be poor without the others.
    return fit(quick, NIGHT_SECONDS if quick.is_quick else QUICK_SECONDS, 1), overnight
