"""How long a job takes on homes like those of `home_links`, simulated from the CPU time of its steps."""

import statistics
from collections.abc import Sequence

from benchmarks.support.lockstep_swarm import StepCost
from benchmarks.support.virtual_committee import Simulation
from hydra_node.compute.spec import TrainingSpec
from hydra_node.devnet.chains import CHAIN_ID
from hydra_node.protocol.jobs import estimate, pace, pricing
from hydra_node.roles.sponsor.jobs.crowd import Crowd
from hydra_node.roles.sponsor.jobs.price import DEVNET_REWARD
from hydra_validator.audit.timing import AuditTiming

CPU_LIMIT = 0.2  # of a core
UPLINK_SPEED = 20e6 / 8  # bytes per second
HYDRA = 10**18
MARKET = pricing.Market(CHAIN_ID, 1, HYDRA, least_fee=HYDRA, usual_stake=100 * HYDRA, highest_stake=1000 * HYDRA)


def together(spec: TrainingSpec, samples_per_s: float, costs: Sequence[StepCost], seed: int) -> list[float]:
    """Return the seconds until a swarm of homes has committed 0, 1, ... steps.

    A step waits for its slowest trainer, and then for the exchange, of which one relay carries a part. Trainers also
    wait for the certificates of one validator, which has a whole core and audits under a devnet's default terms.
    Those follow from `samples_per_s`, the speed that the planner has measured.
    """
    trainers = len(costs[0].contributions)
    computing = statistics.fmean(max(cost.contributions) for cost in costs) / CPU_LIMIT
    applying = spec.parameters / estimate.PARAMETERS_PER_SECOND / CPU_LIMIT
    exchange = max(
        Crowd("home", samples_per_s).exchange_seconds(spec.replace(min_link_speed=int(UPLINK_SPEED)), trainers),
        estimate.LATENCY_SECONDS + estimate.relay_seconds(spec, trainers),  # faster homes get no faster relay
    )
    replaying = statistics.fmean(sum(cost.contributions) for cost in costs)
    speeds = [replaying / (computing + applying + exchange) / trainers] * trainers

    terms = pricing.price(spec, samples_per_s, MARKET, int(DEVNET_REWARD) * HYDRA).terms
    timing = AuditTiming(spec, terms, pace.clock_of(CHAIN_ID), 86_400, 3600, spec.global_batch / replaying)
    simulation = Simulation(timing, speeds, MARKET.validators, seed).run()
    return [0.0, *simulation.committed_at.values()]
