"""The conditions under which cheating loses money (see docs/explanation/audit.md).

A convicted trainer loses its stake. It can win a quarter back by accusing itself, so its *penalty* is the other three
quarters. That must outweigh two things:

- The pay of two segments. Trainers work that far ahead of the head, so one false step can make others lose that much.
- The pay of one step divided by the audit rate q. A validator replays each step with probability q, so a cheater is
  paid for fewer than 1 / q false steps in expectation, even if it is assigned every sample of them.
"""

import math
from fractions import Fraction

from hydra_node.chain.amounts import Currency
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError

PENALTY_SHARE = Fraction(3, 4)
UNCERTIFIED_SEGMENTS = 2


class InsufficientDeterrenceError(HydraError):
    """The job's terms make cheating profitable in expectation."""


def check(spec: TrainingSpec, rate_per_sample: int, stake: int, currency: Currency) -> None:
    """Raise InsufficientDeterrenceError unless the stake deters cheating. Validators call this before they accept.

    An audit rate of 0 is for trainers who trust each other, and only has to meet the first condition.

    Args:
        spec: The job.
        rate_per_sample: Its pay, in wei.
        stake: The stake of each trainer, in wei.
        currency: For the amounts in the error.
    """
    needed = _stake_for_segments(spec, rate_per_sample)
    if stake < needed:
        raise InsufficientDeterrenceError(
            f"a stake of {currency.format(stake)} does not cover the work that a false step can spoil",
            expected=f"at least {currency.format(needed, 'up')}",
            remedy="raise --min-stake, or lower --segment-steps or the pay",
        )
    needed = _stake_for_audit_rate(spec, rate_per_sample)
    if stake < needed:
        raise InsufficientDeterrenceError(
            f"cheating is profitable at an audit rate of {spec.audit_rate:g}",
            expected=f"a stake of at least {currency.format(needed, 'up')}",
            remedy="raise --audit-rate or --min-stake, or lower the pay",
        )


def lowest_stake(spec: TrainingSpec, rate_per_sample: int) -> int:
    """Return the lowest stake that `check` accepts, in wei."""
    return max(_stake_for_segments(spec, rate_per_sample), _stake_for_audit_rate(spec, rate_per_sample))


def penalty(stake: int) -> Fraction:
    """Return what a convicted trainer loses even if it is its own accuser, in wei."""
    return PENALTY_SHARE * stake


def lowest_audit_rate(step_pay: int, stake: int) -> float:
    """Return the lowest audit rate in whole percents that `check` accepts, or 1 if it accepts none."""
    percent = math.ceil(100 * step_pay / penalty(stake))
    return min(percent, 100) / 100


def longest_segment(step_pay: int, stake: int) -> int:
    """Return the most steps per segment that `check` accepts in a long job, or 1 if it accepts none."""
    return max(1, penalty(stake) // (UNCERTIFIED_SEGMENTS * step_pay))


def describe_guarantee(spec: TrainingSpec, stake: int, currency: Currency) -> str:
    """Return one sentence that tells a sponsor what the audit rate of a job that passes `check` guarantees."""
    if spec.audit_rate == 0:
        return "validators sample no steps, so nothing is guaranteed unless you replay the job yourself"
    if spec.audit_rate == 1:
        return "every validator that signs replays every step, so no false update passes an honest committee"
    accepted = (1 - spec.audit_rate) / spec.audit_rate
    return (
        f"each validator replays {100 * spec.audit_rate:g}% of the steps, so a cheater gets about {accepted:,.1f} "
        f"false steps into the model before it loses {currency.format(int(penalty(stake)))}, "
        "which is more than they pay; for certainty, pass --audit-rate 1 or run job verify"
    )


def _stake_for_segments(spec: TrainingSpec, rate_per_sample: int) -> int:
    steps = min(UNCERTIFIED_SEGMENTS * spec.segment_steps, spec.steps)
    return math.ceil(steps * spec.global_batch * rate_per_sample / PENALTY_SHARE)


def _stake_for_audit_rate(spec: TrainingSpec, rate_per_sample: int) -> int:
    if spec.audit_rate == 0:
        return 0
    audit_rate = Fraction(str(spec.audit_rate))  # the decimal number in the spec, which a float only approximates
    return math.ceil(spec.global_batch * rate_per_sample / audit_rate / PENALTY_SHARE)
