"""The conditions on a job's stake and audits under which a trainer that cheats loses money on average.

A convicted trainer loses its stake. It can win a quarter back by accusing itself, so its *penalty* is the other three
quarters. That must outweigh what it earns by skipping work:

- Each validator of the job recomputes a trainer's gradient with the probability 1.5 x its pay / the penalty. Before one
  validator draws a false gradient, a cheat thus earns 2/3 of the penalty in expectation, whatever the size of its
  batches.
- Recomputing takes time. Meanwhile, the validators certify at most 1/4 of the penalty more for the same trainer.

Together that is 11/12 of the penalty. The penalty must also outweigh sabotage: a conviction drops all uncertified
steps, so trainers never work further ahead of the last certified step than one penalty pays for.

See docs/explanation/audit.md.
"""

import math
from fractions import Fraction

from hydra_node.chain.amounts import Currency
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.protocol.jobs.certified_head import LEAD_SEGMENTS

PENALTY_SHARE = Fraction(3, 4)
REPLAYS_PER_PENALTY = Fraction(3, 2)
"""The factor that sets how often a validator audits a trainer's gradient by recomputing it.

The probability is this factor times the gradient's pay, divided by the stake that a convicted trainer loses (its
penalty). A cheat is thus expected to be caught by the time it has earned two thirds of what it then loses.
"""
EXPOSURE_SHARE = Fraction(1, 4)
"""Limits the pay that validators certify for a trainer while they are still auditing its earlier gradients.

The limit is this fraction of the stake that the trainer would lose if it were convicted (see `penalty`). A cheat
therefore cannot earn much between sending a false gradient and being caught.
"""
MAX_BOND_SHARE = Fraction(1, 4)
"""The largest fraction of its own stake that a validator deposits in order to accuse a trainer of cheating.

The deposit (bond) is lost if the accusation is dismissed. A validator's operator can set another limit.
"""


def penalty(stake: int) -> Fraction:
    """Return the wei that a trainer with this `stake` loses if it is convicted, even if it is its own accuser."""
    return PENALTY_SHARE * stake


def replay_probability(terms: TrainingTerms, samples: float) -> float:
    """Return the probability that a validator audits a trainer's gradient over this many `samples` by recomputing it.

    The probability grows with the gradient's pay and falls with the trainer's stake, so that cheating never pays.
    """
    pay = samples * terms.rate_per_sample
    return min(1.0, float(REPLAYS_PER_PENALTY) * pay / (float(PENALTY_SHARE) * terms.stake))


def expected_replayed_steps(spec: TrainingSpec, tickets_share: float) -> float:
    """Return how many whole steps of a job one validator is expected to recompute, given the job's audit rate.

    Args:
        spec: The job's spec.
        tickets_share: The validator's share of the votes in the job's committee, from 0 to 1.
    """
    if spec.audit_rate in {0, 1}:
        return spec.audit_rate * spec.steps
    return max(1.0, tickets_share * spec.audit_rate * spec.steps)


def longest_segment(step_pay: int, stake: int) -> int:
    """Return the most steps that validators may certify at once, so that sabotage costs more than the work it destroys.

    Args:
        step_pay: The wei that all trainers together earn for one step.
        stake: The wei that each trainer stakes.

    Returns:
        The number of steps, which is at least 1.
    """
    return max(1, penalty(stake) // max(1, LEAD_SEGMENTS * step_pay))


def lowest_stake(spec: TrainingSpec, rate_per_sample: int, segment_steps: int = 1) -> int:
    """Return the lowest stake per trainer, in wei, at which sabotaging a job costs more than the work that it destroys.

    When a trainer is convicted, all steps that validators have not certified yet are discarded unpaid. The part of the
    stake that the trainer loses must be at least the pay for those steps.

    Args:
        spec: The job's spec.
        rate_per_sample: The pay for one sample, in wei.
        segment_steps: The number of steps that validators certify at once.
    """
    uncertified_steps = min(LEAD_SEGMENTS * segment_steps, spec.steps)
    return math.ceil(uncertified_steps * spec.global_batch * rate_per_sample / PENALTY_SHARE)


def check_stake(spec: TrainingSpec, terms: TrainingTerms, currency: Currency) -> None:
    """Raise HydraError if a job's trainer stake is too low to deter sabotage. Validators decline such a job."""
    needed = lowest_stake(spec, terms.rate_per_sample)
    if terms.stake < needed:
        raise HydraError(
            f"a stake of {currency.format(terms.stake)} does not cover the work that a false step can spoil",
            expected=f"at least {currency.format(needed, 'up')}",
            remedy="raise --min-stake, lower the pay, or train for more steps",
        )


def describe_guarantee(spec: TrainingSpec, stake: int, currency: Currency) -> str:
    """Return text that tells a sponsor what the audits of its job guarantee against cheating, and what they do not."""
    if spec.audit_rate == 0:
        return "validators replay nothing, so nothing is guaranteed unless you run job verify"
    if spec.audit_rate == 1:
        return "every validator that signs replays every step first, so no false update passes an honest committee"
    return (
        f"a trainer that skips work loses {currency.format(int(penalty(stake)))}, which is more than it can expect to "
        f"earn before it is caught. The committee also replays {100 * spec.audit_rate:g}% of the steps in full, and "
        "at least one. A false step can stay in the model even if it is found, and a stake of test tokens deters "
        "nobody: for certainty, pass --audit-rate 1 or run job verify"
    )
