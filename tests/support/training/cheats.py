"""Trainers that attack the all-reduce, in addition to the false gradients that a devnet offers."""

from hydra_node.allreduce.member import Member
from hydra_node.roles.adversaries.gradients import ATTACKS, Adversary, StepInputs
from tests.support.allreduce.byzantine_members import PROTOCOL_ATTACKS

ALL_ATTACKS = ATTACKS | dict.fromkeys(PROTOCOL_ATTACKS, StepInputs.honest)


class Cheat(Adversary):
    """Runs any of `ALL_ATTACKS`."""

    attacks = ALL_ATTACKS

    def member_class(self) -> type[Member]:
        return PROTOCOL_ATTACKS[self.kind](self.first) if self.kind in PROTOCOL_ATTACKS else Member
