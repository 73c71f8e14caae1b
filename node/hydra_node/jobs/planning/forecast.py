"""Estimate a job's time on the computers of a hosted network, from the speeds and links that they have measured."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs.planning.crowd import CROWD_SEATS, Crowd, LinkKind
from hydra_node.jobs.planning.machines import card_speedup, has_card
from hydra_node.models import phones
from hydra_node.networks.computers import Computer

_NEAR_SECONDS = 0.015  # the longest round trip of a computer that is in the host's building
_MAX_RATIO = 100  # between the speeds of two cores
_WAITING = 0.35  # of the computation, that sixteen trainers lose to uneven shares and stragglers in `benchmarks.crowd`


class Yardstick(NamedTuple):
    """What a plan has measured of a job on one core of the sponsor's machine, with which other computers are compared.

    Attributes:
        samples_per_s: The job's mean speed on that core.
        core_speed: That core's `Computer.speed`, or 0 if it is unknown. A computer that has not measured its own speed
            counts as equally fast.
        micro_batch: The samples in a micro-batch.
        card: The GB of the smallest graphics card that the job is known to fit, or 0 if it was planned for CPUs.
    """

    samples_per_s: float
    core_speed: float
    micro_batch: int = 1
    card: float = 0.0

    def cores_of(self, computer: Computer) -> list[float]:
        """Return the speed of each of a computer's cores, or of its card if that is faster, relative to this core."""
        ratio = computer.speed / self.core_speed if computer.speed and self.core_speed else 1.0
        cores = [min(max(ratio, 1 / _MAX_RATIO), _MAX_RATIO)] * computer.cores
        if not (self.card and self.core_speed and has_card(computer, self.card)):
            return cores
        return max(
            cores, [card_speedup(computer.card_speed, self.core_speed, self.micro_batch / self.samples_per_s)], key=sum
        )


def job_seconds(spec: TrainingSpec, yardstick: Yardstick, computers: Sequence[Computer]) -> float:
    """Estimate the seconds from a job's first step to its last, on some `computers` or, without any, on one core."""
    samples_per_s = yardstick.samples_per_s
    laptops = [each for each in computers if not each.is_tab]
    laptops = sorted(laptops, key=lambda each: sum(yardstick.cores_of(each)), reverse=True)[: spec.seats]
    cores = [core for each in laptops for core in yardstick.cores_of(each)]
    tabs = sum(each.is_tab for each in computers)
    if tabs:  # all tabs work for the host's page, which is one trainer
        cores += [1.0] * round(phones.speed_with_tabs(spec, samples_per_s, tabs) / samples_per_s)
    trainers = max(1, len(laptops) + bool(tabs))
    busy_cores = sum(sorted(cores, reverse=True)[: spec.global_batch]) or 1  # a core takes whole samples
    speed = samples_per_s * busy_cores / trainers / (1 + _WAITING * math.log(trainers, CROWD_SEATS))
    links: LinkKind = "lan" if all(0 < each.round_trip < _NEAR_SECONDS for each in laptops) else "home"
    # One false report must not slow the estimate of all others. The job goes on without a link that is slower still.
    uplink = max(spec.min_link_speed, min((each.uplink for each in laptops), default=0))
    crowd = Crowd("lan" if trainers == 1 else links, speed, smallest_share=0, uplink=uplink)
    return spec.steps * crowd.step_seconds(spec, trainers)
