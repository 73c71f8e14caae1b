"""How long a job takes in homes or in one room, simulated from the time that its trainers compute in each step."""

import statistics
from collections.abc import Sequence

from benchmarks.support.virtual_committee import Simulation
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import certification_timing, estimate, pricing
from hydra_node.roles.sponsor.jobs.planning.crowd import Crowd
from hydra_node.roles.sponsor.jobs.planning.price import DEVNET_REWARD
from hydra_validator.audit.timing import AuditTiming

UPLINK_SPEED = 20e6 / 8  # of a home, in bytes per second
HYDRA = 10**18


def simulate(
    spec: TrainingSpec,
    crowd: Crowd,
    steps: Sequence[Sequence[float]],
    chain_id: int,
    *,
    cpu_limit: float = 1.0,
    relayed_share: float = estimate.RELAYED_SHARE,
) -> Simulation:
    """Return the finished simulation of a job with one validator, which has a whole core.

    A step waits for its slowest trainer, and then for the exchange. Between homes, one relay carries a part of that.

    Args:
        spec: The job.
        crowd: The trainers' links, and the speed from which the job's default terms follow.
        steps: For some steps of the job, the seconds that each trainer computes on a whole core.
        chain_id: The chain, whose clock says whether trainers wait for the validator's replays.
        cpu_limit: The part of a core that each trainer has.
        relayed_share: The part of the traffic between homes that finds no direct path.
    """
    trainers = len(steps[0])
    computing = statistics.fmean(map(max, steps)) / cpu_limit
    applying = spec.parameters / estimate.PARAMETERS_PER_SECOND
    exchange = crowd.exchange_seconds(spec.replace(min_link_speed=int(UPLINK_SPEED)), trainers)
    if crowd.links == "home":  # faster homes get no faster relay
        exchange = max(exchange, estimate.LATENCY_SECONDS + estimate.relay_seconds(spec, trainers, relayed_share))
    replaying = statistics.fmean(map(sum, steps))
    # The simulation adds the time that a whole core needs to apply a step.
    rest = computing + exchange + applying / cpu_limit - applying
    speeds = [replaying / rest / trainers] * trainers

    market = pricing.MarketLimits(
        chain_id, 1, HYDRA, least_fee=HYDRA, usual_stake=100 * HYDRA, highest_stake=1000 * HYDRA
    )
    terms = pricing.price(spec, crowd.samples_per_s, market, int(DEVNET_REWARD) * HYDRA).terms
    timing = AuditTiming(
        spec, terms, certification_timing.committee_timing(chain_id), 86_400, 3600, spec.global_batch / replaying
    )
    return Simulation(timing, speeds, market.validators, spec.seed).run()
