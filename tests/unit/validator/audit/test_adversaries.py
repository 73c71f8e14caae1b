"""Every devnet adversary is caught by a replay."""

import random
from typing import Any

import numpy as np
import pytest

from examples.demo.adversaries.gradients import ATTACKS, Adversary
from hydra_node.allreduce.consensus.slot import Slot
from hydra_node.allreduce.core.events import Sum
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.tensor.codec import VectorSlice, hash_slice
from hydra_node.protocol.jobs.segments import SignedStep
from hydra_node.runner.replay import Offense, replay_contribution
from hydra_validator.audit.follower import RefutedStep
from tests.support.validator.following import follow, follower_of
from tests.support.validator.scripted_swarm import ANN, DATA, EVE, MEMBERS, PEERS, program, three_trainers
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary

FALSE_CONTRIBUTIONS = sorted(set(ATTACKS) - {"slow"})
CLIPPED_ADAMW = {"optimizer": {"name": "adamw", "lr": 0.01}, "max_grad_norm": 1.0}
CODECS = ["fp32", "int8", "int4"]
WITH_BOTH_OPTIMIZERS = pytest.mark.parametrize("fields", [{}, CLIPPED_ADAMW], ids=["default", "clipped adamw"])


@WITH_BOTH_OPTIMIZERS
@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("kind", FALSE_CONTRIBUTIONS)
def test_every_cheat_is_named_from_its_first_false_step(kind: str, codec: str, fields: dict[str, Any]) -> None:
    swarm = three_trainers(codec=codec, **fields)
    swarm.cheats[EVE] = Adversary(kind, first=1)
    offense = Offense.EXECUTION if kind == "copy" else Offense.GRADIENT
    true, false = swarm.train(2)
    assert [swarm.culprits(true), swarm.culprits(false)] == [{}, {EVE: offense}]
    alone = [replay_contribution(swarm.model, DATA, false.before, false.record, peer).culprits for peer in (ANN, EVE)]
    assert alone == [{}, {EVE: offense}]


@WITH_BOTH_OPTIMIZERS
@pytest.mark.parametrize("codec", CODECS)
def test_what_production_members_sign_is_true_until_an_owner_lies(codec: str, fields: dict[str, Any]) -> None:
    job = program(codec=codec, **fields)
    with VirtualSwarm(job, DATA, MEMBERS, {EVE: VirtualTimeAdversary("false-sum", first=2)}) as swarm:
        steps = [swarm.next_step(ANN) for _ in range(3)]
    *true, false = follow(follower_of(job, swarm.roster), steps)
    assert [type(each) for each in true] == [SignedStep, SignedStep]
    assert isinstance(false, RefutedStep) and false.culprits == {EVE: Offense.SUM}


class OffGridSlot(Slot):
    """Signs sums that the codec cannot represent, so that nobody could store the result."""

    def summed(self, work: Sum, total: VectorSlice) -> None:
        super().summed(work, hash_slice(total.values + np.float32(1e-6), work.size, norms=False))


class OffGridOwner(VirtualTimeAdversary):
    def member_class(self) -> type[Member]:
        return type("OffGridMember", (Member,), {"slot_class": OffGridSlot})


def test_an_owner_cannot_spoil_the_work_of_others_with_an_unpackable_sum() -> None:
    job = program(codec="int4")
    with VirtualSwarm(job, DATA, MEMBERS, {EVE: OffGridOwner("false-sum")}) as swarm:
        steps = [swarm.next_step(ANN) for _ in range(2)]
    assert [type(each) for each in follow(follower_of(job, swarm.roster), steps)] == [SignedStep, SignedStep]


@pytest.mark.slow
def test_over_500_steps_no_honest_trainer_is_named() -> None:
    swarm, plans = three_trainers(hidden=(5,), steps=500, codec="int8", dropout=0.1), random.Random(2)
    steps = [swarm.step(batches={peer: plans.randrange(2, 5) for peer in PEERS}) for _ in range(500)]
    assert [type(each) for each in follow(follower_of(swarm.program, swarm.roster), steps)] == [SignedStep] * 500
