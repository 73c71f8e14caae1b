"""Choose the default stake, pay and validator fee of a training job. All amounts are in wei.

The larger the trainers' stake, the less validators must recompute to deter cheating. So the stake rises first, as far
as trainers can be asked for it. The fee then pays for the validators' computation at the price that trainers get for
theirs.
"""

import math
from dataclasses import dataclass
from fractions import Fraction
from typing import NamedTuple

from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import certification_timing, deterrence, estimate
from hydra_node.protocol.terms import DEFAULT_FEE_PERCENT

MAX_FEE_PERCENT = 20  # of the reward, as in JobEscrow
DETERRENCE_OVERHEAD = Fraction(1, 10)
"""The share of the trainers' gradients that all validators together should have to recompute, at the default stake."""
MAX_STAKE_SECONDS = 4 * 3600
"""The default stake is at most what a trainer earns in this many seconds."""
EXPECTED_TRAINERS = 4
"""The fewest trainers among which a job's pay is assumed to be divided when its default stake is chosen.

The stake is not raised above one trainer's expected part of the pay merely to make audits cheaper.
"""


@dataclass(frozen=True, slots=True)
class MarketLimits:
    """The facts about a network that limit the stake and fee of a new training job. Amounts are in wei.

    Attributes:
        chain_id: The ID of the network's chain.
        validators: The number of validators that a job can have.
        unit: The wei in one token.
        least_fee: The lowest fee for a job's validators.
        usual_stake: The stake that every trainer is expected to have.
        highest_stake: The highest trainer stake that the contracts admit, and for which validators can afford the
            deposit of an accusation.
    """

    chain_id: int
    validators: int
    unit: int
    least_fee: int
    usual_stake: int
    highest_stake: int


class JobPrice(NamedTuple):
    """How a training job's reward is divided between trainers and validators, and what trainers must stake.

    Attributes:
        terms: The pay for each sample, the stake and the number of trainers, as they go on chain.
        pay: The wei that all trainers earn together.
        fee: The wei that all validators earn together.
        overhead: What all validators are expected to compute, as a fraction of what all trainers compute.
    """

    terms: TrainingTerms
    pay: int
    fee: int
    overhead: float

    @property
    def covers_audits(self) -> bool:
        """Whether the fee pays validators at least as well for their computation as trainers are paid for theirs."""
        return self.fee >= self.overhead * self.pay


def price(
    spec: TrainingSpec,
    samples_per_s: float,
    market: MarketLimits,
    reward: int,
    *,
    fee: int = 0,
    rate: int = 0,
    stake: int = 0,
) -> JobPrice:
    """Divide a training job's `reward` into the trainers' pay and the validators' fee, and choose the trainers' stake.

    The fee is the lowest that covers the validators' audits, or else the highest that is possible. The result is not
    checked: its pay for each sample is 0 if the reward leaves nothing for trainers.

    Args:
        spec: The job's spec.
        samples_per_s: The throughput of one trainer.
        market: The network's limits.
        reward: The wei that the sponsor escrows.
        fee: The validators' fee if the sponsor has chosen one, and otherwise 0.
        rate: The pay for each sample if the sponsor has chosen one, and otherwise 0.
        stake: Each trainer's stake if the sponsor has chosen one, and otherwise 0.
    """
    samples = spec.steps * spec.global_batch
    fees = [fee] if fee else _possible_fees(market, reward, least_pay=samples * max(1, rate))
    # A higher fee lowers the pay, and with it the default stake and the amount of auditing. So the fees are tried in
    # turn.
    for validator_fee in fees:
        sample_rate = rate or _sample_rate(reward - validator_fee, samples)
        trainer_stake = stake or _default_stake(spec, samples_per_s, market, sample_rate)
        terms = TrainingTerms(sample_rate, trainer_stake, spec.steps, spec.min_trainers, spec.seats)
        overhead = estimate.audit_overhead(spec, terms, samples_per_s, market.validators)
        found = JobPrice(terms, samples * sample_rate, validator_fee, overhead)
        if found.covers_audits:
            break
    return found


def ample_reward(pay: int, market: MarketLimits) -> int:
    """Return a reward in wei that leaves `pay` for the trainers even after the highest default validator fee."""
    return max(pay + market.least_fee, math.ceil(Fraction(100 * pay, 100 - MAX_FEE_PERCENT)))


def _possible_fees(market: MarketLimits, reward: int, least_pay: int) -> list[int]:
    """Return one or more fees, in ascending order."""
    percents = range(DEFAULT_FEE_PERCENT, MAX_FEE_PERCENT + 1)
    lowest, *higher = (max(market.least_fee, reward * percent // 100) for percent in percents)
    return [lowest, *(fee for fee in higher if fee <= reward - least_pay)]


def _sample_rate(budget: int, samples: int) -> int:
    """Return the pay per sample that spends almost all of `budget`, with three significant digits."""
    wei = max(0, budget) // samples
    unit: int = 10 ** max(0, len(str(wei)) - 3)
    return wei - wei % unit


def _default_stake(spec: TrainingSpec, samples_per_s: float, market: MarketLimits, rate: int) -> int:
    step_pay = spec.global_batch * rate
    step_seconds = estimate.step_seconds(spec, samples_per_s, spec.min_trainers)
    contribution_pay = Fraction(step_pay, spec.min_trainers)

    # A small stake forces short segments, each of which costs gas and makes trainers wait for the chain.
    steps_on_clock = math.ceil(certification_timing.committee_timing(market.chain_id).certify_seconds / step_seconds)
    wanted = Fraction(
        deterrence.lowest_stake(spec, rate, min(steps_on_clock, certification_timing.max_segment_steps(spec)))
    )
    if 0 < spec.audit_rate < 1:
        penalty = market.validators * deterrence.REPLAYS_PER_PENALTY * contribution_pay / DETERRENCE_OVERHEAD
        wanted = max(wanted, penalty / deterrence.PENALTY_SHARE)

    hours_of_pay = contribution_pay * Fraction(MAX_STAKE_SECONDS / step_seconds)
    expected_pay = Fraction(spec.steps * step_pay, max(spec.min_trainers, EXPECTED_TRAINERS))

    def whole_tokens(wei: Fraction | int) -> int:
        return math.ceil(Fraction(wei, market.unit)) * market.unit

    ceiling = min(hours_of_pay, expected_pay, Fraction(market.highest_stake)) // market.unit * market.unit
    raised = min(whole_tokens(wanted), ceiling)
    required = whole_tokens(deterrence.lowest_stake(spec, rate))
    return max(market.usual_stake, required, raised)
