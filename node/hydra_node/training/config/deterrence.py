"""What a job's terms must be so that cheating does not pay: the arithmetic behind docs/explanation/threat-model.md.

A contribution is audited with probability q, whatever its sender did. A cheat gains g by each false one until one of
them is drawn; then it loses the penalty P, and what is not settled yet. On average it is paid for at most (1 - q) / q
false ones, whether it cheats seldom or often, so it loses by cheating if P > g (1 - q) / q.
"""

import math

from hydra_node.errors import HydraError


class InsufficientDeterrenceError(HydraError):
    """Terms under which a trainer earns more by false work than it loses when it is caught."""


def required_rate(gain: float, penalty: float) -> float:
    """The least audit rate at which a penalty outweighs `gain` a false contribution; both in the same unit."""
    return gain / (gain + penalty) if gain else 0.0


def expected_profit(gain: float, penalty: float, rate: float) -> float:
    """The most that a trainer can expect from false work when the job never ends, above what honest work brings."""
    return math.inf if rate == 0 else gain * (1 - rate) / rate - penalty


def contributions_until_caught(rate: float, certainty: float = 0.99) -> int:
    """After how many false contributions a cheat is caught with this probability."""
    return 1 if rate >= 1 else math.ceil(math.log(1 - certainty) / math.log(1 - rate))


def rounds_until_caught(rate: float, false_per_round: int, certainty: float = 0.99) -> int:
    """After how many settlement rounds a cheat is caught with this probability."""
    return math.ceil(contributions_until_caught(rate, certainty) / false_per_round)


def check(rate_per_sample: int, global_batch: int, penalty: int, audit_rate: float) -> None:
    """Raises InsufficientDeterrenceError unless the terms (wei) deter even a trainer that is given a step's whole batch.

    A job that audits nothing is for people who trust each other, and passes.
    """
    needed = required_rate(rate_per_sample * global_batch, penalty)
    if 0 < audit_rate < needed:
        raise InsufficientDeterrenceError(
            f"with an audit rate of {audit_rate:g} false work pays more than it costs",
            expected=f"at least {needed:.3f}, or a higher penalty",
            remedy="raise --audit-rate or --penalty, or lower --rate",
        )
