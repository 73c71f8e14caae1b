"""Local steps with 4-bit vectors are audited and paid like any other work."""

from collections.abc import Callable
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.collective.consensus.slot import Slot
from hydra_node.collective.member import Member
from hydra_node.collective.protocol.events import Sum
from hydra_node.collective.tensor.codec import CODECS
from hydra_node.collective.tensor.packing import quantize
from hydra_node.collective.tensor.piece import Piece, measure
from hydra_node.testing.adversaries.gradients import ATTACKS, Adversary
from hydra_node.testing.adversaries.members import PROTOCOL_ATTACKS
from hydra_node.training.config.spec import parameter_count
from hydra_node.training.data.samples import for_spec
from hydra_node.training.engine.calibration import UnauditableJobError, calibrate, check_local_steps
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.diloco import contribution
from hydra_node.training.engine.self_audit import IrreproducibleGradientError, SelfAudit
from hydra_node.training.engine.verification import Submission, verify
from hydra_node.training.tasks.registry import load_task
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary
from tests.support.validator.training_round import SWARM, Posted, Swarm, identities, spec

FIELDS = {
    "shape": (8, 8),
    "classes": 10,
    "model": {"family": "mlp", "hidden": (48,)},
    "optimizer": {"name": "adamw", "lr": 3e-3, "eps": 1e-5},
    "local": {"steps": 10, "lr": 1.0, "momentum": 0.5},
    "codec": "int4",
    "global_batch": 3 * 10 * 8,
    "steps": 2,
    "round_steps": 2,
    "max_grad_norm": 1.0,
    "shares": "equal",
}
SPEC = spec(**FIELDS)
DATA = for_spec(SPEC, load_digits().images / 16, load_digits().target)
MEMBERS = sorted(identities(3), key=lambda member: str(member.peer_id))
ANN, BEN, EVE = PEERS = [str(member.peer_id) for member in MEMBERS]
FULL_PAY = RATE * SPEC.steps * SPEC.global_batch // 3
WITHIN_TOLERANCE = {"low-precision"}  # truncating the initial weights saves nothing, and changes the delta by under 1%
CHAOTIC = spec(
    **FIELDS
    | {
        "model": {"family": "mlp", "hidden": (32, 32, 32)},
        "optimizer": {"name": "adamw", "lr": 0.03, "eps": 1e-5},
        "local": {"steps": 60},
    }
)


@cache
def trained(kind: str = "") -> Swarm:
    swarm = Swarm(SPEC, DATA, MEMBERS, cheats={EVE: Adversary(kind, first=1)} if kind else {})
    swarm.train(SPEC.steps)
    return swarm


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(set(ATTACKS) - {"slow", *PROTOCOL_ATTACKS, *WITHIN_TOLERANCE}))
def test_a_drawn_cheat_is_slashed_and_the_others_are_paid(kind: str) -> None:
    audits = Audits.of(trained(kind)).post_all(trained(kind))
    audits.settle()
    assert audits.facts.banned == {EVE}
    assert [audits.pay(peer) for peer in PEERS] == [FULL_PAY, FULL_PAY, 0]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["", "false-sum", "skip-steps"])
def test_real_members_post_packed_evidence_that_settles_the_job(kind: str, tmp_path: Path) -> None:
    audits = Audits(SPEC, DATA, PEERS)
    with VirtualSwarm(SPEC, DATA, SWARM, MEMBERS, tmp_path, {EVE: VirtualTimeAdversary(kind)} if kind else {}) as swarm:
        swarm.train(SPEC.steps)
        for document, files in swarm.segments(0, SPEC.steps - 1):
            assert len(files.results) == len(files.contributions) < 0.53 * SPEC.steps * parameter_count(SPEC)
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
    audits = Audits(SPEC, DATA, PEERS)
    with VirtualSwarm(SPEC, DATA, SWARM, MEMBERS, tmp_path, {EVE: OffGridOwner("false-sum")}) as swarm:
        swarm.train(SPEC.steps)
        for segment in swarm.segments(0, SPEC.steps - 1):
            audits.post(Posted(*segment))
    audits.settle()
    assert audits.pay(ANN) == audits.pay(BEN) == FULL_PAY


@pytest.mark.slow
def test_late_evidence_is_judged_from_the_retained_float32_parameters() -> None:
    wide = spec(**FIELDS | {"model": {"family": "mlp", "hidden": (4000,)}})  # its parameters exceed a file's limit
    swarm = Swarm(wide, DATA, MEMBERS)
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
    audits = Audits.of(trained()).post_all(trained(), but=EVE)
    document, files = trained().segment(EVE)
    audits.post(Posted(document, files._replace(contributions=b"\xff" * len(files.contributions))))
    assert not audits.settle().penalties
    assert [audits.pay(peer) for peer in PEERS] == [FULL_PAY, FULL_PAY, 0]


@pytest.mark.slow
def test_relu_and_pooling_do_not_amplify_rounding_errors() -> None:
    fields = FIELDS | {"model": {"family": "cnn", "channels": (8, 16)}, "local": {"steps": 50}, "global_batch": 1600}
    assert calibrate(FlatModel(load_task(spec(**fields))), DATA) == SPEC.min_tolerance


@pytest.mark.slow
@pytest.mark.parametrize("check", [calibrate, check_local_steps], ids=["sponsor", "trainer and validator"])
def test_chaotic_local_steps_are_refused(check: Callable[..., object]) -> None:
    with pytest.raises(UnauditableJobError, match="fewer --local-steps"):
        check(FlatModel(load_task(CHAOTIC)), DATA)


@pytest.mark.slow
def test_a_trainer_stops_when_its_local_steps_become_chaotic() -> None:
    model, batch = FlatModel(load_task(CHAOTIC)), DATA.take(np.arange(120))
    audit, delta = SelfAudit(model), contribution(model, batch, 0).vector
    with pytest.raises(IrreproducibleGradientError):
        for _ in range(20):
            audit.confirm(batch, delta)


@pytest.mark.slow
def test_chaos_does_not_pay_for_zeros() -> None:
    swarm = Swarm(
        CHAOTIC.model_copy(update={"steps": 1, "global_batch": 120}), DATA, MEMBERS[2:], lambda *sent: 0 * sent[2]
    )
    swarm.train(1)
    audits = Audits.of(swarm, min_capacity=0).post_all(swarm)
    assert not audits.settle().penalties and audits.verdicts() == {"diverged": 1} and not audits.pay(EVE)


@pytest.mark.slow
def test_a_chaotic_trajectory_proves_neither_honesty_nor_cheating() -> None:
    model, batch = FlatModel(load_task(CHAOTIC)), DATA.take(np.arange(120))
    elsewhere = contribution(FlatModel(model.task, micro_batch_size=1), batch, 0).vector
    cheat = Adversary("skip-steps").contribution(FlatModel(model.task), batch, 0).vector
    assert verify(model, batch, Submission(elsewhere), b"").verdict != "contradicted"
    assert verify(model, batch, Submission(cheat), b"").verdict != "verified"


def test_the_self_audit_accepts_an_ordinary_pseudo_gradient() -> None:
    model, batch = FlatModel(load_task(SPEC)), DATA.take(np.arange(80))
    delta = contribution(model, batch, 1).vector
    assert SelfAudit(model).confirm(batch, delta, 1) is delta
    submitted = Submission(quantize(delta, CODECS["int4"], 9), CODECS["int4"], 9)
    assert verify(model, batch, submitted, b"", step=1).verdict == "verified"
