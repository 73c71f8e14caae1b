"""Fit a job's steps to the trainers' speed and links: their length, the codec, local steps and the number of seats."""

import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from hydra_node.compute.spec import MAX_GLOBAL_BATCH, EngineSpec, InvalidSpecError, SgdSpec, vector_format
from hydra_node.models.hyperparameters import MIN_SEATS, Spec, apply_overrides, limit_batch
from hydra_node.models.options import TrainingOptions
from hydra_node.protocol.jobs.estimate import (
    LAN_LATENCY_SECONDS,
    LAN_SPEED,
    LATENCY_SECONDS,
    TIME_MARGIN,
    relay_seconds,
)

MAX_STEP_SECONDS = 120  # a pause, a newcomer and a checkpoint all wait for the end of a step
SEAT_TOLERANCE = 1.1  # a job does without the seats that together would save less than this factor of its time
MIN_SYNCHRONOUS_RATIO = 2  # of computation to communication, from which local steps are not worth their risk
MIN_LOCAL_BATCH = 4  # samples; with fewer, each trainer's AdamW follows noise
COMPUTE_RATIO = 15  # of computation to communication, which leaves 90% utilization to somewhat faster trainers
MIN_OUTER_STEPS = 20  # fewer cost too much accuracy
MIN_LOCAL_STEPS, MAX_LOCAL_STEPS = 20, 500  # the minimum sends 100 times less than synchronous float32
OUTER_OPTIMIZER = {"lr": 1.0, "momentum": 0.7}
INNER_BETA1 = 0.5  # AdamW restarts at every outer step, so 0.9 would overweight its first batches and waste the last
INNER_EPS = 1e-5  # keeps a restarted AdamW from turning vanishing gradients into full-size updates
DAMPING = 0.6  # AdamW's epsilon at a raised rate, over the root mean square of a gradient of norm 1

LinkKind = Literal["home", "lan"]


class Links(NamedTuple):
    """The trainers' network, and how a job may be adapted to it.

    Attributes:
        kind: Where the trainers are.
        local_steps: Optimizer steps per all-reduce, if the sponsor has chosen them; 1 is synchronous.
        max_lr: How far local steps may raise the learning rate.
        is_closed: Whether the sponsor names the trainers, or a host admits them. Only then are local steps a default.
        options: The sponsor's choices, which are never changed.
    """

    kind: LinkKind = "lan"
    local_steps: int | None = None
    max_lr: float = 0.0
    is_closed: bool = False
    options: TrainingOptions = TrainingOptions()

    def choose(
        self, spec: EngineSpec, samples_per_s: float, overrides: Mapping[str, Any]
    ) -> tuple[EngineSpec, EngineSpec | None]:
        """Return the results of `adapt` and `alternative`, with the spec fields that the sponsor sets directly."""

        def overriding(planned: EngineSpec, *names: str) -> EngineSpec:
            return apply_overrides(planned, {name: overrides[name] for name in names if name in overrides})

        spec = overriding(spec, "min_link_speed", "seats")  # which decide how often trainers can afford to communicate
        alternative = self.alternative(spec, samples_per_s)
        if alternative:
            alternative = overriding(alternative, "codec", "seats")
        return apply_overrides(self.adapt(spec, samples_per_s), overrides), alternative

    def adapt(self, spec: Spec, samples_per_s: float) -> Spec:
        """Return the version of a synchronous float32 spec that suits these links.

        Args:
            spec: The job, in which every optimizer step is an all-reduce. It has the most seats that its batch feeds.
            samples_per_s: Throughput of a typical trainer.

        Raises:
            InvalidSpecError: The requested local steps do not suit the job.
        """
        if self.kind == "home":
            spec = spec.replace(codec="int8")
        spec = limit_batch(spec, self.options, self._max_step_samples(spec, samples_per_s))
        count = self.local_steps or self._choose_local_steps(spec, samples_per_s)
        if count > 1:
            spec = with_local_steps(self._for_local_steps(spec), count, self.max_lr)
        return spec.replace(seats=self._useful_seats(spec, samples_per_s))

    def alternative(self, spec: EngineSpec, samples_per_s: float) -> EngineSpec | None:
        """Return the job with local steps if `adapt` makes it synchronous, and the reverse. Arguments as for `adapt`.

        The result is None if the job is synchronous and local steps would not suit it.
        """
        if self.adapt(spec, samples_per_s).local:
            return self._replace(local_steps=1).adapt(spec, samples_per_s)
        if spec.browsers:
            return None
        trusting = self._replace(local_steps=None, is_closed=True).adapt(spec, samples_per_s)
        return trusting if trusting.local else None

    def exchange_seconds(self, spec: EngineSpec, trainers: int) -> float:
        """Return the duration of one all-reduce on the job's slowest links, or on its relay if that is slower."""
        sent_bytes = 2 * vector_format(spec).width * (trainers - 1) / trainers
        if self.kind == "lan":
            return LAN_LATENCY_SECONDS + sent_bytes / LAN_SPEED
        return LATENCY_SECONDS + max(sent_bytes / spec.min_link_speed, relay_seconds(spec, trainers))

    def step_seconds(self, spec: EngineSpec, samples_per_s: float, trainers: int) -> float:
        """Return the time from one all-reduce to the next, for so many trainers of this throughput."""
        return spec.global_batch / trainers / samples_per_s + self.exchange_seconds(spec, trainers)

    def _max_step_samples(self, spec: EngineSpec, samples_per_s: float) -> float:
        """Return how many samples fit into a step if no more trainers come than the job needs to start."""
        exchange = self.exchange_seconds(spec, spec.min_trainers)
        # If the exchange alone takes most of the limit, shorter steps would only multiply it.
        computing = max(MAX_STEP_SECONDS - exchange, exchange)
        return computing * spec.min_trainers * samples_per_s

    def _for_local_steps(self, spec: Spec) -> Spec:
        """Choose 4 bits at home. Without an outer optimizer, their noise would enter AdamW's second moment."""
        return spec.replace(codec="int4") if self.kind == "home" else spec

    def _choose_local_steps(self, spec: EngineSpec, samples_per_s: float) -> int:
        """Return the optimizer steps per all-reduce that suit a job with all of its seats taken."""
        if self.kind == "lan" or not self.is_closed:
            # An outer step moves the model as far as all of its local steps, so a stranger could plant a backdoor
            # with one false contribution of an ordinary norm, which audits would probably not draw.
            return 1
        share = spec.global_batch / spec.seats
        computing = share / samples_per_s
        if share < MIN_LOCAL_BATCH or computing >= MIN_SYNCHRONOUS_RATIO * self.exchange_seconds(spec, spec.seats):
            return 1
        spec = self._for_local_steps(spec)
        wanted = max(MIN_LOCAL_STEPS, math.ceil(COMPUTE_RATIO * self.exchange_seconds(spec, spec.seats) / computing))
        max_samples = min(MAX_GLOBAL_BATCH, int(self._max_step_samples(spec, samples_per_s)))
        most = min(wanted, MAX_LOCAL_STEPS, spec.steps // MIN_OUTER_STEPS, max_samples // spec.global_batch)
        # Equal outer steps add the fewest samples to the job.
        outer_steps = math.ceil(spec.steps / max(1, most))
        return math.ceil(spec.steps / outer_steps)

    def _useful_seats(self, spec: EngineSpec, samples_per_s: float) -> int:
        """Return how many of a spec's seats shorten its steps. Further trainers would mostly wait for the links."""
        slow_speed = samples_per_s / TIME_MARGIN  # volunteers give only a part of their machines
        fewest = min(spec.seats, max(spec.min_trainers, MIN_SEATS))
        seconds = {count: self.step_seconds(spec, slow_speed, count) for count in range(fewest, spec.seats + 1)}
        fastest = min(seconds, key=seconds.__getitem__)
        enough = min(count for count in seconds if seconds[count] <= SEAT_TOLERANCE * seconds[fastest])
        # The speed is a rough measurement, so round up to a number that it seldom changes.
        return min(fastest, MIN_SEATS * math.ceil(enough / MIN_SEATS))


def with_local_steps(spec: Spec, count: int, max_lr: float = 0.0) -> Spec:
    """Group a synchronous spec's steps into outer steps of `count`, rounding the last one up to full size."""
    most = min(spec.steps, MAX_GLOBAL_BATCH // spec.global_batch)
    if count > most:
        raise InvalidSpecError(
            f"{count:,} local steps are too many for {spec.steps:,} steps of {spec.global_batch:,} samples",
            expected=f"at most {most:,}",
            remedy="lower --local-steps",
        )
    fields = spec.to_dict()
    steps = math.ceil(spec.steps / count)
    if not isinstance(spec.optimizer, SgdSpec):
        fields["optimizer"] |= {"eps": max(spec.optimizer.eps, INNER_EPS), "beta1": INNER_BETA1}
        # Each trainer's AdamW divides by the noise of its own gradients, which is sqrt(n) times that of the whole
        # batch. At the same rate, the mean of their updates would be that much shorter than a synchronous one.
        compensated = min(max_lr, spec.optimizer.lr * math.sqrt(spec.seats))
        fields["optimizer"]["lr"] = max(spec.optimizer.lr, float(f"{compensated:.1e}"))
        is_large_swarm_at_limit = compensated == max_lr > 0 and spec.seats > MIN_SEATS
        if compensated >= 2 * spec.optimizer.lr or is_large_swarm_at_limit:
            # At such a rate, the weights whose gradients are mostly noise would wander off after every restart.
            fields["optimizer"]["eps"] = float(f"{DAMPING / math.sqrt(spec.parameters):.1e}")
    changes = {"steps": steps, "global_batch": spec.global_batch * count}
    return spec.make(**fields | changes | {"local": {"steps": count, **OUTER_OPTIMIZER}})
