"""Turn a job's plan into two choices for the computers that are ready: a quick job, and one for a night.

A plan states what its default model and passes would take. A choice changes only these two, so it is the same request
with other values for `model` and `epochs`. The time of a step follows the model of cost in `jobs.crowd`.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.compute.spec import TrainingSpec
from hydra_node.events import Plan
from hydra_node.models import phones
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.roles.participant.computers import Computer, ComputerState
from hydra_node.roles.sponsor.jobs.crowd import Crowd

QUICK_SECONDS = 3600
NIGHT_SECONDS = 8 * 3600
MIN_PASSES_OF_LARGER_MODEL = 3
"""The passes over the data that a larger model must complete in one night in order to be offered for a night's job.

With fewer, a smaller model that finishes its training is the safer choice. If the plan has fewer passes, those suffice.
"""
MAX_EXTRA_PASSES = 2
"""The largest factor by which a job that is offered to run overnight multiplies the planned passes over the data.

Further passes rarely improve a model.
"""


class JobChoice(NamedTuple):
    """A model and a length of training that the organizer's page offers for a planned job, with the time that it takes.

    Attributes:
        model: The value for `JobRequest.model`.
        epochs: The value for `TrainingOptions.epochs`, or None to keep the plan's.
        passes: The passes over the data that result from `epochs`.
        seconds: The estimated time of the training, without the downloads before it and the scoring after it.
        computers: The number of computers and browser tabs that the estimate counts. With 0, it is for one core.
    """

    model: str
    epochs: float | None
    passes: float
    seconds: int
    computers: int


def quick_and_overnight(plan: Plan, computers: Sequence[Computer]) -> tuple[JobChoice, JobChoice]:
    """Return the planned job cut to about an hour, and the best job that fits into a night.

    Each makes at least one pass over the data, however long that takes. Only `computers` that are ready count.
    """
    spec = TrainingSpec.make(**plan.spec)
    passes = spec.steps * spec.global_batch / plan.train_samples
    ready = [each for each in computers if each.state is ComputerState.READY and (spec.browsers or not each.is_tab)]

    def fit(model: str, relative_time: float, limit: int, most_passes: float) -> JobChoice:
        # Whether a larger model fits into a browser tab is known only once that model is traced.
        helpers = ready if model == AUTO_MODEL else [each for each in ready if not each.is_tab]
        pass_seconds = _job_seconds(spec, plan.samples_per_s / relative_time, helpers) / passes
        chosen = min(most_passes, max(1, math.floor(limit / pass_seconds)))
        epochs = None if chosen == passes and model == AUTO_MODEL else round(chosen, 2)
        return JobChoice(model, epochs, chosen, round(chosen * pass_seconds), len(helpers))

    overnight = fit(AUTO_MODEL, 1, NIGHT_SECONDS, MAX_EXTRA_PASSES * passes)
    for name, relative_time in plan.larger_models.items():
        larger = fit(name, relative_time, NIGHT_SECONDS, passes)
        is_worthwhile = larger.seconds <= NIGHT_SECONDS and larger.passes >= min(passes, MIN_PASSES_OF_LARGER_MODEL)
        if is_worthwhile and (larger.computers or not ready):
            overnight = larger
    return fit(AUTO_MODEL, 1, QUICK_SECONDS, passes), overnight


def _job_seconds(spec: TrainingSpec, samples_per_s: float, computers: Sequence[Computer]) -> float:
    """Estimate a job's time on some `computers`, each of whose cores computes `samples_per_s`."""
    cores = sorted((each.cores for each in computers if not each.is_tab), reverse=True)
    if tabs := sum(each.is_tab for each in computers):  # all tabs work for the host's page, which is one trainer
        cores.insert(0, round(phones.speed_with_tabs(spec, samples_per_s, tabs) / samples_per_s))
    seated = cores[: spec.seats] or [1]
    busy_cores = min(max(1, sum(seated)), spec.global_batch)  # a core takes whole samples
    crowd = Crowd("home", samples_per_s * busy_cores / len(seated), smallest_share=0)
    return spec.steps * crowd.step_seconds(spec, len(seated))
