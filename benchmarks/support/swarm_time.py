"""How long a paid job takes in homes or in one room: its trainers' steps, and then its one validator's certificates."""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

from benchmarks.support.virtual_committee import Simulation
from benchmarks.support.virtual_crowd import Clips, Laptop, VirtualCrowd
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.spec import TrainingSpec
from hydra_node.jobs.planning.crowd import LinkKind
from hydra_node.jobs.planning.price import DEVNET_REWARD
from hydra_node.protocol.jobs import certification_timing, estimate, pricing
from hydra_validator.audit.timing import AuditTiming

HYDRA = 10**18
MAX_STEPS = 250
"""The most steps that are simulated. A longer job takes as many passes over a part of its samples, and is scaled up."""


class Timing(NamedTuple):
    """The seconds from the start of a job's first step until its last is `trained`, `certified` and `replayed`.

    Attributes:
        utilization: The part of the trainers' time that has gone into gradients, without the frozen layers.
        first_times: How often the frozen layers have run for an average sample.
    """

    trained: float
    certified: float
    replayed: float
    utilization: float
    first_times: float


def simulate(
    spec: TrainingSpec,
    clips: Clips,
    laptops: Sequence[Laptop],
    links: LinkKind,
    chain_id: int,
    *,
    relayed_share: float = estimate.RELAYED_SHARE,
) -> Timing:
    """Simulate a job with one validator, which has one core and no cache.

    Args:
        spec: The job.
        clips: What its samples cost.
        laptops: Its trainers, which have not computed anything yet.
        links: The network between them.
        chain_id: The chain, whose clock says whether trainers wait for the validator's replays.
        relayed_share: The part of the pairs of homes that find no direct path.
    """
    steps = min(spec.steps, MAX_STEPS)
    count = round(len(clips.costs.units) * steps / spec.steps)
    fewer = replace(clips.costs, units=clips.costs.units.first(count), sampler=Sampler(spec.seed, count))
    crowd = VirtualCrowd(spec.replace(steps=steps), clips._replace(costs=fewer), laptops, links, relayed_share)
    step_seconds = crowd.run_job() / steps
    # The committee's simulation adds the time that a whole core needs to apply a step.
    rest = step_seconds - spec.parameters / estimate.PARAMETERS_PER_SECOND
    speeds = [spec.global_batch * clips.seconds / rest / len(laptops)] * len(laptops)
    market = pricing.MarketLimits(
        chain_id, 1, HYDRA, least_fee=HYDRA, usual_stake=100 * HYDRA, highest_stake=1000 * HYDRA
    )
    terms = pricing.price(spec, 1 / clips.seconds, market, int(DEVNET_REWARD) * HYDRA).terms
    clock = certification_timing.committee_timing(chain_id)
    timing = AuditTiming(spec, terms, clock, 86_400, 3600, 1 / clips.seconds)
    audited = Simulation(timing, speeds, market.validators, spec.seed).run()
    capacity = audited.trained_at * steps / spec.steps * sum(each.cores * each.speed for each in laptops)
    utilization = sum(each.computed for each in laptops) / capacity
    return Timing(audited.trained_at, audited.certified_at, audited.now, utilization, crowd.first_times / count)
