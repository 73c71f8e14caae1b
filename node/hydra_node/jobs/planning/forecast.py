"""Estimate a job's time on the computers of a hosted network, from the speeds and links that they have measured."""

import math
from collections.abc import Sequence

from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs.planning.crowd import CROWD_SEATS, Crowd, LinkKind
from hydra_node.models import phones
from hydra_node.networks.computers import Computer

_NEAR_SECONDS = 0.015  # the longest round trip of a computer that is in the host's building
_MAX_RATIO = 100  # between the speeds of two cores
_WAITING = 0.35  # of the computation, that sixteen trainers lose to uneven shares and stragglers in `benchmarks.crowd`


def job_seconds(spec: TrainingSpec, samples_per_s: float, core_speed: float, computers: Sequence[Computer]) -> float:
    """Estimate the seconds from a job's first step to its last, on some `computers` or, without any, on one core.

    Args:
        spec: The job.
        samples_per_s: The job's mean speed on one core of the sponsor's machine.
        core_speed: That core's `Computer.speed`, or 0 if it is unknown. A computer that has not measured its own speed
            counts as equally fast.
        computers: Those that would train.
    """

    def relative_speed(computer: Computer) -> float:
        ratio = computer.speed / core_speed if computer.speed and core_speed else 1.0
        return min(max(ratio, 1 / _MAX_RATIO), _MAX_RATIO)

    laptops = [each for each in computers if not each.is_tab]
    laptops = sorted(laptops, key=lambda each: each.cores * relative_speed(each), reverse=True)[: spec.seats]
    cores = [relative_speed(each) for each in laptops for _ in range(each.cores)]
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
