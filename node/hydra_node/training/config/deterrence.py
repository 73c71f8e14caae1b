"""Conditions under which cheating is unprofitable (see docs/explanation/threat-model.md).

Each contribution is audited independently with probability q. A cheater gains g per forged contribution until one is
audited, then loses the penalty P and all unsettled rewards. However often it cheats, it is paid for at most (1 - q) / q
forged contributions in expectation, so cheating is unprofitable if P > g (1 - q) / q.
"""

import math

from hydra_node.errors import HydraError


class InsufficientDeterrenceError(HydraError):
    """The job's terms make cheating profitable in expectation."""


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
            expected=f"at least {needed:.3f}, or a higher penalty",
            remedy="raise --audit-rate or --penalty, or lower --rate",
        )
