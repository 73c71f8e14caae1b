"""Trainers that attack the all-reduce, in addition to the false gradients of the demo."""

from typing import Any

from examples.demo.adversaries.gradients import ATTACKS, Adversary, StepInputs
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.runtime.driver import Collective
from tests.support.allreduce.byzantine_members import PROTOCOL_ATTACKS

ALL_ATTACKS = ATTACKS | dict.fromkeys(PROTOCOL_ATTACKS, StepInputs.honest)


class Cheat(Adversary):
    """Runs any of `ALL_ATTACKS`."""

    attacks = ALL_ATTACKS

    def member_class(self) -> type[Member]:
        return PROTOCOL_ATTACKS[self.kind](self.first) if self.kind in PROTOCOL_ATTACKS else Member


def cheating_collective(
    node: Any, identity: Any, swarm: bytes, workload: Any, *more: Any, **options: Any
) -> Collective:
    """Stand in for `Collective`, so that a workload whose adversary is a `Cheat` also gets that cheat's member."""
    adversary = getattr(workload, "adversary", None)
    member_class = adversary.member_class() if isinstance(adversary, Cheat) else Member
    return Collective(node, identity, swarm, workload, *more, member_class=member_class, **options)
