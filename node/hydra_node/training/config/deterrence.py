"""Conditions under which cheating is unprofitable (see docs/explanation/threat-model.md).

Each contribution is audited with probability q or more. A cheater gains g per forged contribution until one is
audited, then loses the penalty P and all unsettled rewards. However often it cheats, it is paid for at most (1 - q) / q
forged contributions in expectation, so cheating is unprofitable if P > g (1 - q) / q.

A cheater can avoid P by withholding a drawn contribution, but then forfeits the whole pay period. Every post is
followed by k = 2 draws over the W samples of its period so far. Forging x samples in that post thus leaves an expected
pay of at most W (1 - x / W)^k < W - x: less than for not claiming them, however the trainer cuts or times its posts.
"""

import math

from hydra_node.errors import HydraError

PERIOD_DRAWS = 2
AUDITS_PER_PERIOD = 8  # expected at the audit rate; longer periods amortize the extra draws but delay pay


class InsufficientDeterrenceError(HydraError):
    """The job's terms make cheating profitable in expectation."""


def period_steps(rate: float) -> int:
    """Return the number of posted steps after which a trainer's pay period closes."""
    return max(1, round(AUDITS_PER_PERIOD * (1 - rate) / max(rate, 1e-9))) if rate else 1


def required_rate(gain: float, penalty: float) -> float:
    """Return the minimum audit rate at which `penalty` outweighs `gain` per forged contribution (same unit)."""
    return gain / (gain + penalty) if gain else 0.0


def expected_profit(gain: float, penalty: float, rate: float) -> float:
    """Return an upper bound on the expected profit of cheating over honest work in a job of unlimited length."""
    return math.inf if rate == 0 else gain * (1 - rate) / rate - penalty


def contributions_until_caught(rate: float, certainty: float = 0.99) -> int:
    """Return the number of forged contributions after which a cheater is caught with probability `certainty`."""
    return 1 if rate >= 1 else math.ceil(math.log(1 - certainty) / math.log(1 - rate))


def rounds_until_caught(rate: float, false_per_round: int, certainty: float = 0.99) -> int:
    """Return the number of settlement rounds after which a cheater is caught with probability `certainty`."""
    return math.ceil(contributions_until_caught(rate, certainty) / false_per_round)


def check(rate_per_sample: int, global_batch: int, penalty: int, audit_rate: float) -> None:
    """Raise InsufficientDeterrenceError unless the terms (in wei) deter a trainer assigned the whole global batch.

    An audit rate of 0 is accepted: such jobs are for trainers who trust each other.
    """
    needed = required_rate(rate_per_sample * global_batch, penalty)
    if 0 < audit_rate < needed:
        raise InsufficientDeterrenceError(
            f"cheating is profitable at an audit rate of {audit_rate:g}",
            expected=f"at least {needed:.3f}, or a higher stake",
            remedy="raise --audit-rate or --min-stake, or lower --rate",
        )
