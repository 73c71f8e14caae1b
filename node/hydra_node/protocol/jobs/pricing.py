"""The default stake, pay and validator fee of a training job. Pure functions; all amounts are in wei.

The larger the stake, the less validators must replay. So the stake rises first, as far as trainers can be asked for it.
The fee then pays for the validators' computation at the price that trainers get for theirs.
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
"""The share of the contributions that all members together should have to replay."""
MAX_STAKE_SECONDS = 4 * 3600
"""The default stake is at most what a trainer earns in this many seconds."""
EXPECTED_TRAINERS = 4
"""The number of trainers expected to share a job's pay, even if the job can start with fewer."""


@dataclass(frozen=True, slots=True)
class MarketLimits:
    """What a deployment and its validators allow.

    Attributes:
        validators: The number of validators that a committee can have.
        unit: The wei in one token.
        least_fee: The lowest validator fee.
        usual_stake: The stake that every trainer is expected to have, in wei.
        highest_stake: The most that the contracts admit, and for which validators can post an accusation's bond.
    """

    chain_id: int
    validators: int
    unit: int
    least_fee: int
    usual_stake: int
    highest_stake: int


class JobPrice(NamedTuple):
    """A job's terms, with the `pay` of all trainers and the validators' `fee`.

    The `overhead` is what all validators are expected to compute, as a share of what all trainers do.
    """

    terms: TrainingTerms
    pay: int
    fee: int
    overhead: float

    @property
    def covers_audits(self) -> bool:
        """Whether computation earns validators at least as much as it earns trainers."""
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
    """Fill in the open terms, with the lowest fee that covers the audits, or else the highest that is possible.

    The validators' `fee`, the `rate` per sample and a trainer's `stake` are 0 unless the sponsor has chosen them. The
    result is not checked: its rate is 0 if the `reward` leaves nothing for trainers.
    """
    samples = spec.steps * spec.global_batch
    fees = [fee] if fee else _possible_fees(market, reward, least_pay=samples * max(1, rate))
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
    """Return a reward that covers `pay` and any default fee, which grows with the reward."""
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
