"""Votes whose audits cannot finish: the last resort, and cancellation."""

import asyncio
import threading
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_validator.audit.judge import TrainingJudge
from hydra_validator.audit.settlement import Round
from hydra_validator.committee.judge import Inputs
from tests.support.validator.audit_rounds import JOB, RATE, Audits
from tests.support.validator.training_round import Swarm, identities, program, wallet_of
from tests.unit.validator.audit.test_replay import ANN, DATA, EVE, trained


@pytest.mark.slow
async def test_the_last_resort_pays_attested_work_without_the_model_unless_voters_rejected_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    swarm = trained(spoil=lambda _step, peer, vector: -vector if peer == EVE else vector)
    audits = Audits.of(swarm).post_all(swarm, 0, 3).attest().post_all(swarm, 4)
    audits.update(time=JOB.work_end)

    def fail(*_: object) -> None:
        raise RuntimeError("can't allocate memory")

    monkeypatch.setattr(audits.auditor.model, "gradient", fail)
    audits.auditor._replays = {key: found for key, found in audits.auditor._replays.items() if key[1] == EVE}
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


async def test_a_canceled_audit_stops_within_a_contribution_and_records_no_verdict(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    swarm = Swarm(program(), DATA, identities(1))  # a contribution has three micro-batches
    swarm.train(1)
    audits, computing, resume = Audits.of(swarm).post_all(swarm), threading.Event(), threading.Event()
    passes = list[None]()

    def stall(*_: object) -> None:
        passes.append(None)
        computing.set()
        resume.wait()

    monkeypatch.setattr(audits.auditor.model._executor, "accumulate", stall)
    judge: Any = TrainingJudge(MagicMock(), 7)
    judge._auditor, round_ = audits.auditor, Round(audits.spec, audits.facts, audits.document, audits)
    auditing = asyncio.create_task(judge._audit(round_, AsyncMock(side_effect=audits.fetch)))
    await asyncio.to_thread(computing.wait)
    auditing.cancel()
    await asyncio.wait([auditing])
    resume.set()
    await asyncio.to_thread(judge._compute.shutdown)
    assert len(passes) == 1 and not audits.auditor._replays
