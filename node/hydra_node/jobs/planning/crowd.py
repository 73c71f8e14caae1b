"""Turn one machine's job into a crowd's: choose the batch, the passes, the codec and the seats from one model of cost.

More trainers need a larger batch, but a larger batch learns less from each sample. If one machine trains on `S` samples
in batches of `b`, a job with batches of `B` reaches the same loss after `S / worth` samples, where

    worth = (1 + b / C) / (1 + B / C)

`C` is the critical batch size (McCandlish et al. 2018, arXiv 1812.06162). It grows with the square root of `S` (Zhang
et al. 2024, arXiv 2410.21676). With `n` trainers, each step takes

    max(B / n, the smallest possible share) / speed  +  the update  +  latency  +  the vectors' bytes / bandwidth

The planner tries the few batches and codecs that make sense, and takes the smallest batch that is about as fast as any.
The job then takes `1 / worth` times as many passes, so that its model is as good as one machine's.
"""

import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from hydra_node.allreduce.options import CodecName
from hydra_node.compute.spec import EngineSpec, MuonSpec, vector_format
from hydra_node.models.hyperparameters import MAX_DEFAULT_BATCH, Defaults, apply_overrides, optimizer_fields
from hydra_node.models.options import TrainingOptions
from hydra_node.models.recipe import cost_with_caches
from hydra_node.protocol.jobs import estimate

CROWD_SEATS = 16
"""The most trainers for which a job is planned, unless its sponsor asks for more."""
MIN_SEATS = 4
"""The fewest trainers that a job admits by default, if that many can come.

With four, one trainer can fail, and enough honest gradients remain to limit the effect of a false one.
"""
MIN_WORTH = 0.7
"""The lowest learning per sample, relative to training on one machine, that a plan for many trainers may have.

Many trainers need a larger batch, from which a model learns less per sample (see `worth`). The job compensates with
more passes over the data, at most `1 / MIN_WORTH` times as many. Still more passes might not compensate, because a
repeated sample teaches less than a new one, and they would be wasted work if only two trainers came.
"""
SHORT_JOB_SECONDS = 600
"""The training time on one core up to which a job's batch is not enlarged to suit many trainers.

Such a job would gain little, since opening it and voting on its pay take minutes anyway. If the sponsor sets `seats`,
the number of trainers, the batch is adapted however short the job is.
"""

_WORTHWHILE_SECONDS = 60  # a job does without the seats that together would save less
_TOLERANCE = 1.05  # of the shortest time, within which a smaller batch and a finer codec are preferred
_CRITICAL_BATCH = 1.1  # times the square root of the samples; an estimate from a few runs of Whisper
_INT4_WORTH = 0.95
_MIN_STEPS = 20  # with fewer, the warmup and the momentum take up most of a job

LinkKind = Literal["home", "lan"]


def worth(alone: EngineSpec, planned: EngineSpec) -> float:
    """Estimate how much a sample teaches in the `planned` job, relative to a single machine's job, `alone`.

    The result is below 1 if the planned job has a larger batch, or sends its gradients with 4 bits. A worth of 0.8
    means that it needs 1 / 0.8 times the samples to reach the same loss. The module's docstring has the formula.
    """
    critical_batch = _CRITICAL_BATCH * math.sqrt(alone.steps * alone.global_batch)
    of_batch = (critical_batch + alone.global_batch) / (critical_batch + planned.global_batch)
    return of_batch * (_INT4_WORTH if planned.codec == "int4" else 1.0)


class Crowd(NamedTuple):
    """The trainers that a job is expected to get. It estimates their time for a step, and fits the job's batch to them.

    Attributes:
        links: The kind of network between the trainers: "home" or "lan".
        samples_per_s: The throughput of one trainer.
        size: The most trainers that can come.
        smallest_share: The smallest part of a batch that is worth giving to one trainer, in samples of average cost.
            Dividing the batch further does not shorten a step. It is one micro-batch or, if that takes longer, the
            costliest sample of a typical batch.
        uplink: The bytes per second that the slowest of them can send, if that has been measured.
    """

    links: LinkKind
    samples_per_s: float
    size: int = CROWD_SEATS
    smallest_share: float = 1.0
    uplink: float = 0.0

    def with_caches(self, frozen_share: float, passes: float) -> Crowd:
        """Return these trainers at their mean speed over some `passes`. See `cost_with_caches` for the arguments."""
        return self._replace(samples_per_s=self.samples_per_s / cost_with_caches(frozen_share, passes, self.size))

    def plan[Spec: EngineSpec](
        self, alone: Spec, defaults: Defaults, options: TrainingOptions, overrides: Mapping[str, Any]
    ) -> Spec:
        """Adapt one machine's job to these trainers: its batch, steps, gradient format and number of trainers.

        The result is the spec that reaches about the same loss soonest, by the module's model of cost.

        Args:
            alone: The job that one machine would run.
            defaults: The hyperparameters from which `alone` was made.
            options: The sponsor's choices, which stay as they are. With `epochs`, the job takes no further passes.
            overrides: The spec fields that the sponsor sets directly.

        Raises:
            InvalidRequestError: One of the `overrides` cannot be set directly.
            InvalidSpecError: One of the `overrides` is invalid.
        """
        alone = alone.replace(seats=max(self.size, alone.min_trainers), codec=self._codecs(alone)[0])
        alone = apply_overrides(alone, overrides)
        candidates = [alone]
        is_long = alone.steps * alone.global_batch / self.samples_per_s > SHORT_JOB_SECONDS
        if alone.seats > 1 and (is_long or "seats" in overrides):
            codecs = [alone.codec] if "codec" in overrides else self._codecs(alone)
            batches = _batches(alone, options)
            candidates = [alone.replace(global_batch=batch, codec=codec) for batch in batches for codec in codecs]
            candidates = [each for each in candidates if worth(alone, each) >= MIN_WORTH]

        def relative_time(spec: EngineSpec) -> float:
            return self.step_seconds(spec, spec.seats) / (spec.global_batch * worth(alone, spec))

        shortest = min(map(relative_time, candidates))
        chosen = next(each for each in candidates if relative_time(each) <= _TOLERANCE * shortest)

        has_fixed_length = options.epochs or options.steps
        samples = alone.steps * alone.global_batch / (1.0 if has_fixed_length else worth(alone, chosen))
        fields = optimizer_fields(options, defaults, chosen.global_batch, round(samples / chosen.global_batch))
        chosen = chosen if chosen == alone else chosen.make(**chosen.to_dict() | fields)
        return apply_overrides(chosen.replace(seats=self._useful_seats(chosen)), overrides)

    def step_seconds(self, spec: EngineSpec, trainers: int) -> float:
        """Estimate the seconds in which so many `trainers` compute, exchange and apply one step of the job `spec`."""
        computing = max(spec.global_batch / trainers, self.smallest_share) / self.samples_per_s
        updating = spec.parameters / estimate.PARAMETERS_PER_SECOND
        return computing + updating + self.exchange_seconds(spec, trainers)

    def exchange_seconds(self, spec: EngineSpec, trainers: int) -> float:
        """Estimate the seconds that so many `trainers` need to sum their gradients once over the network."""
        sent_bytes = 2 * vector_format(spec).width * (trainers - 1) / trainers
        if self.links == "lan":
            return estimate.LAN_LATENCY_SECONDS + sent_bytes / (self.uplink or estimate.LAN_SPEED)
        sending = sent_bytes / (self.uplink or spec.min_link_speed)
        return estimate.LATENCY_SECONDS + max(sending, estimate.relay_seconds(spec, trainers))

    def _codecs(self, spec: EngineSpec) -> list[CodecName]:
        """Return the formats in which trainers on this network may send gradients, the most precise first."""
        if self.links == "lan":
            return ["fp32", "int8"]
        # The noise of 4 bits would enter AdamW's second moment, and shrink its steps.
        return ["int8", "int4"] if isinstance(spec.optimizer, MuonSpec) else ["int8"]

    def _useful_seats(self, spec: EngineSpec) -> int:
        """Return how many of a spec's seats shorten the job. Further trainers would mostly wait for the links."""
        # Volunteers give only a part of their machines.
        volunteers = self._replace(samples_per_s=self.samples_per_s / estimate.TIME_MARGIN)
        counts = {max(spec.min_trainers, count) for count in (*range(MIN_SEATS, spec.seats, MIN_SEATS), spec.seats)}
        seconds = {count: spec.steps * volunteers.step_seconds(spec, count) for count in counts}
        return min(count for count in counts if seconds[count] <= min(seconds.values()) + _WORTHWHILE_SECONDS)


def _batches(alone: EngineSpec, options: TrainingOptions) -> list[int]:
    """Return one machine's batch and, unless the sponsor has fixed it, the larger ones that the seats share evenly."""
    if options.batch or options.steps or alone.browsers:
        return [alone.global_batch]
    largest = min(MAX_DEFAULT_BATCH, alone.steps * alone.global_batch // _MIN_STEPS)
    shared_evenly = range(alone.seats, largest + 1, alone.seats)
    return [alone.global_batch, *(batch for batch in shared_evenly if batch > alone.global_batch)]
