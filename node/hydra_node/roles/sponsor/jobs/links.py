"""Fit a job's steps to the trainers' speed and links: their length, the codec and the number of seats."""

import math
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

from hydra_node.compute.spec import EngineSpec, vector_format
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

LinkKind = Literal["home", "lan"]


class Links(NamedTuple):
    """The trainers' network, and how a job may be adapted to it.

    Attributes:
        kind: Where the trainers are.
        options: The sponsor's choices, which are never changed.
    """

    kind: LinkKind = "lan"
    options: TrainingOptions = TrainingOptions()

    def choose(self, spec: EngineSpec, samples_per_s: float, overrides: Mapping[str, Any]) -> EngineSpec:
        """Return the result of `adapt`, with the spec fields that the sponsor sets directly."""
        # These fields decide what an exchange costs, so `adapt` has to know them.
        early = {name: overrides[name] for name in ("min_link_speed", "seats") if name in overrides}
        adapted = self.adapt(apply_overrides(spec, early), samples_per_s)
        return apply_overrides(adapted, overrides)

    def adapt(self, spec: Spec, samples_per_s: float) -> Spec:
        """Return the version of a float32 spec that suits these links.

        Args:
            spec: The job. It has the most seats that its batch feeds.
            samples_per_s: Throughput of a typical trainer.
        """
        if self.kind == "home":
            spec = spec.replace(codec="int8")
        spec = limit_batch(spec, self.options, self._max_step_samples(spec, samples_per_s))
        return spec.replace(seats=self._useful_seats(spec, samples_per_s))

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

    def _useful_seats(self, spec: EngineSpec, samples_per_s: float) -> int:
        """Return how many of a spec's seats shorten its steps. Further trainers would mostly wait for the links."""
        slow_speed = samples_per_s / TIME_MARGIN  # volunteers give only a part of their machines
        fewest = min(spec.seats, max(spec.min_trainers, MIN_SEATS))
        seconds = {count: self.step_seconds(spec, slow_speed, count) for count in range(fewest, spec.seats + 1)}
        fastest = min(seconds, key=seconds.__getitem__)
        enough = min(count for count in seconds if seconds[count] <= SEAT_TOLERANCE * seconds[fastest])
        # The speed is a rough measurement, so round up to a number that it seldom changes.
        return min(fastest, MIN_SEATS * math.ceil(enough / MIN_SEATS))
