"""Weights that make gradients depend on a machine's rounding, and audits on which validators cannot agree."""

import asyncio
import threading
from collections.abc import Callable
from dataclasses import replace
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import msgspec
import numpy as np
import pytest
import torch
from torch import nn

from hydra_node.chain.bindings.structs import Result
from hydra_node.settlements import SettlementDocument
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld import dag
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine import profiler
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.self_audit import IrreproducibleGradientError, SelfAudit
from hydra_node.training.engine.verification import OutOfRangeError, Submission, verify
from hydra_node.training.engine.workload import TrainingWorkload, WorkerOptions
from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.settlement import Round, Settlement
from hydra_validator.committee.judge import Check, Inputs
from tests.support.training.custom_model import model_of
from tests.support.validator.audit_rounds import JOB, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, samples, spec, wallet_of
from tests.unit.validator.audit.test_replay import ANN, DATA, EVE, trained

BATCH = DATA.take(np.arange(8))


class Trap(nn.Module):
    """Triples the gradient when `fires` holds for the last bits of a weight, as a gate on rounding noise does."""

    def __init__(self, fires: Callable[[int], bool]) -> None:
        super().__init__()
        self.fires = fires
        self.register_buffer("weight", torch.full((), 1.5))

    def forward(self, logits: torch.Tensor) -> torch.Tensor:
        bits = round((float(self.get_buffer("weight")) - 1.5) * 2**23)
        return 3 * logits - 2 * logits.detach() if self.fires(bits) else logits


def trapped(fires: Callable[[int], bool]) -> FlatModel:
    torch.manual_seed(0)
    return model_of(nn.Linear(6, 3), Trap(fires))


def test_a_trainer_never_signs_a_gradient_that_only_its_rounding_produces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("secrets.token_bytes", bytes)
    trainer, auditor = trapped(lambda bits: bits == 0), trapped(lambda _: False)
    audit, gradient = SelfAudit(trainer), trainer.gradient(BATCH).vector
    assert verify(auditor, BATCH, Submission(gradient), b"").verdict == "contradicted"
    assert verify(auditor, BATCH, Submission(audit.confirm(BATCH, gradient)), b"").verdict == "verified"
    with pytest.raises(IrreproducibleGradientError):
        audit.confirm(BATCH, gradient)


async def test_a_workload_with_self_audits_stops_instead_of_contributing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("secrets.token_bytes", bytes)
    task, options = trapped(lambda bits: bits == 0).task, WorkerOptions(self_audit=True)
    with TrainingWorkload(task, DATA, "me", options=options) as workload, pytest.raises(IrreproducibleGradientError):
        await workload.contribute(0, ((0, 4),))


def test_probes_that_disagree_do_not_excuse_a_larger_outlier() -> None:
    class Gate(Trap):
        def forward(self, logits: torch.Tensor) -> torch.Tensor:
            factor = 0.01 if float(self.get_buffer("weight")) > 1.5 else 1.0
            return factor * logits + (1 - factor) * logits.detach()

    model = model_of(nn.Linear(6, 3), Gate(bool))
    outlier = 10 * model.gradient(BATCH).vector
    for _ in range(20):
        assert SelfAudit(model).confirm(BATCH, outlier) is not outlier


def test_values_that_could_overflow_stop_a_trainer_and_convict_nobody() -> None:
    data = samples()
    data.features[Sampler(spec().seed, len(data)).indices(24, 36), 0] = 1e30
    swarm = Swarm(spec(min_capacity=0.0), Samples(data.features, data.labels), identities(1))
    swarm.train(2)
    swarm.spoil = lambda _step, _peer, vector: np.ones_like(vector)  # as if a sum had overflowed on its machine
    swarm.train(1)
    audits = Audits.of(swarm).post_all(swarm, 0, 2)
    assert not audits.settle().penalties and audits.pay(swarm.peers[0]) <= 24 * RATE
    batch = swarm.data.draw(swarm.sampler, [(24, 36)])
    with pytest.raises(OutOfRangeError):
        SelfAudit(swarm.model).confirm(batch, swarm.model.gradient(batch).vector)


def test_a_self_audit_changes_no_ordinary_gradient_or_weight() -> None:
    swarm = Swarm(spec(), DATA, identities(1))
    audit, weights = SelfAudit(swarm.model), swarm.model.vector()
    for start in range(40):
        batch = DATA.take(np.arange(start, start + 1 + start % 8))
        expected = swarm.model.gradient(batch).vector
        assert np.array_equal(audit.confirm(batch, expected.copy()), expected)
    assert np.array_equal(swarm.model.vector(), weights)


@pytest.mark.parametrize("seed", range(5))
def test_an_effect_that_a_self_audit_often_repeats_convicts_nobody(seed: int) -> None:
    """A quarter of the probes of a trainer's size trigger it, and none of the larger ones."""
    auditor = trapped(lambda bits: 96 <= bits <= 192)
    submitted = trapped(lambda _: True).gradient(BATCH).vector
    assert verify(auditor, BATCH, Submission(submitted), bytes([seed])).verdict != "contradicted"


@pytest.mark.slow
def test_junk_is_not_paid_once_a_false_update_has_made_the_model_ill_conditioned() -> None:
    job = spec(optimizer={"name": "sgd", "lr": 0.5, "momentum": 0.0}, audit_rate=0.02, round_steps=8)
    shift = np.zeros(Swarm(job, DATA, identities(1)).model.size, np.float32)
    shift[-job.classes :] = -(2.0**20)  # softmax ignores a common shift of the logits, but the probes do not
    swarm = Swarm(job, DATA, identities(1), lambda step, _peer, vector: 0 * vector if step else shift)
    swarm.train(8)
    for seed in range(8):
        audits = Audits.of(swarm, seed).post_all(swarm)
        assert audits.settle().total == 0


def test_the_memory_estimate_covers_frozen_layers() -> None:
    model = model_of(nn.Linear(6, 100_000).requires_grad_(False), nn.AdaptiveAvgPool1d(4), nn.Linear(4, 3))
    assert profiler.activation_bytes(model, BATCH.take(np.arange(1))) >= 4 * 100_000


def published(audits: Audits) -> tuple[Settlement, Result, SettlementDocument]:
    result, block = (settlement := audits.audit()).publish(audits.auditor, audits.add)
    return settlement, result, msgspec.convert(dag.decode(block), SettlementDocument)


def with_other_arithmetic(audits: Audits, effect: str) -> Audits:
    audits.restart()
    if effect == "gradient":
        audits.auditor.model.module.register_forward_hook(lambda _, __, logits: -logits)
    else:
        audits.auditor.capacity_margin = lambda index: -5.0  # type: ignore[method-assign]
    return audits


@pytest.mark.slow
@pytest.mark.parametrize("effect", ["gradient", "capacity"])
async def test_validators_whose_arithmetic_differs_find_no_fault_in_each_other(
    effect: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm)
    if effect == "gradient":
        audits.attest()
    results = [published(audits), published(with_other_arithmetic(audits, effect))]
    assert results[0][1].total != results[1][1].total
    judge: Any = TrainingJudge(MagicMock(), 7)
    for (own, expected, _), (_, result, document) in (results, results[::-1]):
        monkeypatch.setattr("hydra_node.settlements.fetch", MagicMock(return_value=document))
        judge._publish = AsyncMock(return_value=expected)
        assert await judge._compare(own, result) is Check.UNKNOWN
    own, expected, document = results[0]
    judge._publish = AsyncMock(return_value=expected)
    inflated = MagicMock(rewards=lambda: document.rewards() | {wallet_of(EVE): own.rewards[wallet_of(EVE)] + 1})
    monkeypatch.setattr("hydra_node.settlements.fetch", lambda *_: inflated)
    assert await judge._compare(own, replace(expected, total=0)) is Check.FALSE
    assert await judge._compare(own, replace(expected, penalties=[1])) is Check.FALSE
    monkeypatch.setattr("hydra_node.settlements.fetch", MagicMock(side_effect=ContentNotFoundError("withheld")))
    assert await judge._compare(own, replace(expected, total=expected.total + 1)) is Check.FALSE


@pytest.mark.slow
async def test_accusing_a_trainer_that_only_another_machine_drew_is_no_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = trained()
    audits = Audits.of(swarm).post_all(swarm)
    own, expected, document = published(audits)
    own.found.recomputed = [each for each in own.found.recomputed if each[0] != EVE]
    judge: Any = TrainingJudge(MagicMock(), 7)
    judge._publish = AsyncMock(return_value=expected)
    monkeypatch.setattr("hydra_node.settlements.fetch", lambda *_: document)
    assert await judge._compare(own, replace(expected, penalties=[int(wallet_of(EVE), 16)])) is Check.UNKNOWN


@pytest.mark.slow
async def test_the_last_resort_pays_attested_work_without_the_model_unless_voters_rejected_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    swarm = trained(spoil=lambda _step, peer, vector: -vector if peer == EVE else vector)
    audits = Audits.of(swarm).post_all(swarm, 0, 3).attest().post_all(swarm, 4)
    audits.update(time=JOB.work_end)

    def fail(*_: object) -> None:
        raise RuntimeError("can't allocate memory")

    audits.auditor.model.module.register_forward_pre_hook(fail)
    audits.auditor._gradients = {key: found for key, found in audits.auditor._gradients.items() if key[1] == EVE}
    round_, services = Round(audits.spec, audits.facts, audits.document, audits), MagicMock()
    services.watch.until = lambda *_: asyncio.Event().wait()
    services.watch.find.return_value = [MagicMock()]
    downloads = MagicMock(fetch=AsyncMock(side_effect=audits.fetch))
    downloads.finished.get = lambda file: file.cid in audits.files
    judge: Any = TrainingJudge(services, 7)
    judge._loaded, judge._auditor = (audits.spec, downloads), audits.auditor
    judge._round = AsyncMock(return_value=round_)
    monkeypatch.setattr("hydra_validator.audit.judge.inputs_of", lambda *_: MagicMock(last_resort=False))
    with pytest.raises(RuntimeError, match="allocate"):
        await judge.holdings(MagicMock(), 0)

    monkeypatch.setattr("hydra_validator.audit.judge.inputs_of", lambda *_: MagicMock(last_resort=True))
    inputs = Inputs(MagicMock(), 1, 1, ((1, await judge.holdings(MagicMock(), 0)),), last_resort=True)
    settlement = (await judge._round_of(inputs)).settle(audits.fetch, audits.auditor)
    assert settlement.last and not settlement.penalties
    assert settlement.rewards[wallet_of(ANN)] == 4 * 4 * RATE and wallet_of(EVE) not in settlement.rewards


async def test_a_canceled_audit_stops_within_a_contribution_and_records_no_verdict() -> None:
    swarm = trained(1)
    audits, computing, resume = Audits.of(swarm).post_all(swarm), threading.Event(), threading.Event()
    passes = list[None]()

    def stall(*_: object) -> None:
        passes.append(None)
        computing.set()
        resume.wait()

    audits.auditor.model.micro_batch_size = 1
    audits.auditor.model.module.register_forward_pre_hook(stall)
    judge: Any = TrainingJudge(MagicMock(), 7)
    judge._auditor, round_ = audits.auditor, Round(audits.spec, audits.facts, audits.document, audits)
    auditing = asyncio.create_task(judge._audit(round_, AsyncMock(side_effect=audits.fetch)))
    await asyncio.to_thread(computing.wait)
    auditing.cancel()
    await asyncio.wait([auditing])
    resume.set()
    await asyncio.to_thread(judge._compute.shutdown)
    assert len(passes) == 1 and not audits.auditor._gradients
