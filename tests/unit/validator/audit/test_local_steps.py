"""Local steps with 4-bit vectors are audited and paid like any other work."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.member import Member
from hydra_node.collective.protocol.events import Sum
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.training.engine.program import Program
from tests.support.training.digits import digits_samples
from tests.support.training.programs import digits_program
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary
from tests.support.validator.training_round import SWARM, Posted, Swarm, identities

FIELDS: dict[str, Any] = {
    "optimizer": {"name": "adamw", "lr": 3e-3, "eps": 1e-5},
    "local": {"steps": 10, "lr": 1.0, "momentum": 0.5},
    "codec": "int4",
    "global_batch": 3 * 10 * 8,
    "steps": 2,
    "segment_steps": 2,
    "max_grad_norm": 1.0,
    "audit_rate": 1.0,
    "shares": "equal",
}
DATA = digits_samples()
MEMBERS = sorted(identities(3), key=lambda member: str(member.peer_id))
ANN, BEN, EVE = PEERS = [str(member.peer_id) for member in MEMBERS]
STEPS = FIELDS["steps"]
FULL_PAY = RATE * STEPS * FIELDS["global_batch"] // 3


def job(width: int = 48) -> Program:
    return digits_program(hidden=(width,), micro_batch=8, **FIELDS)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", "false-sum", "skip-steps"])
def test_real_members_post_packed_evidence_that_settles_the_job(kind: str, tmp_path: Path) -> None:
    audits = Audits(job(), DATA, PEERS)
    with VirtualSwarm(
        job(), DATA, SWARM, MEMBERS, tmp_path, {EVE: VirtualTimeAdversary(kind)} if kind else {}
    ) as swarm:
        swarm.train(STEPS)
        for document, files in swarm.segments(0, STEPS - 1):
            assert len(files.results) == len(files.contributions) < 0.53 * STEPS * job().spec.parameters
            audits.post(Posted(document, files))
    assert audits.settle().last and audits.facts.banned == ({EVE} if kind else set())
    assert [audits.pay(peer) for peer in PEERS] == [FULL_PAY, FULL_PAY, 0 if kind else FULL_PAY]


class OffGridSlot(Slot):
    """Signs sums that the codec cannot represent, so that nobody could post the result as evidence."""

    def summed(self, work: Sum, total: Piece) -> None:
        super().summed(work, measure(total.values + np.float32(1e-6), work.position.size, norms=False))


class OffGridOwner(VirtualTimeAdversary):
    def member_class(self) -> type[Member]:
        return type("OffGridMember", (Member,), {"slot_class": OffGridSlot})


@pytest.mark.slow
def test_an_owner_cannot_void_the_work_of_others_with_an_unpackable_sum(tmp_path: Path) -> None:
    audits = Audits(job(), DATA, PEERS)
    with VirtualSwarm(job(), DATA, SWARM, MEMBERS, tmp_path, {EVE: OffGridOwner("false-sum")}) as swarm:
        swarm.train(STEPS)
        for segment in swarm.segments(0, STEPS - 1):
            audits.post(Posted(*segment))
    audits.settle()
    assert audits.pay(ANN) == audits.pay(BEN) == FULL_PAY


@pytest.mark.slow
def test_late_evidence_is_judged_from_the_retained_float32_parameters() -> None:
    swarm = Swarm(job(4000), DATA, MEMBERS)  # its parameters exceed a file's limit
    swarm.train(1)
    audits = Audits.of(swarm).post_all(swarm, 0, 0, but=EVE)
    audits.post(swarm.segment(EVE, 0, 0), hide="contributions")
    audits.settle()
    assert audits.pay(ANN) and not audits.pay(EVE)
    audits.hidden.clear()
    audits.restart()
    audits.settle()
    assert audits.pay(EVE) == audits.pay(ANN)
    assert all(len(audits.files[file.cid]) <= file.limit for file in audits.asked if file.cid in audits.files)


def test_an_undecodable_file_is_missing_evidence() -> None:
    swarm = Swarm(job(), DATA, MEMBERS)
    swarm.train(STEPS)
    audits = Audits.of(swarm).post_all(swarm, but=EVE)
    document, files = swarm.segment(EVE)
    audits.post(Posted(document, files._replace(contributions=b"\xff" * len(files.contributions))))
    assert not audits.settle().penalties
    assert [audits.pay(peer) for peer in PEERS] == [FULL_PAY, FULL_PAY, 0]
