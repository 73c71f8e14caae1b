"""A trainer checks each proposed result against the certified steps, while it can still be appealed."""

from collections import Counter
from pathlib import Path
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.bindings.events import Certified, ResultProposed, RoundOpened, TrainingOpened
from hydra_node.chain.bindings.structs import Certificate, Result
from hydra_node.protocol import settlements
from hydra_node.trainer import agent
from hydra_node.trainer.monitor import JobMonitor
from tests.support.events import FakeHistory, make_event

ME = "0x" + "A1" * 20
RATE, SAMPLES, STEPS = 10**16, 300, 20


@pytest.mark.parametrize(
    ("steps", "paid", "penalties", "problem"),
    [
        (STEPS, SAMPLES * RATE, [3 << 160], ""),
        (STEPS, SAMPLES * RATE, [3 << 160 | int(ME, 16)], "slashes this trainer"),
        (STEPS, RATE, [], "instead of 3 HYDRA"),
        (STEPS - 1, SAMPLES * RATE, [], "pays for 19 of 20 certified steps"),
    ],
)
async def test_an_adverse_result_is_reported_with_the_command_to_appeal(
    monkeypatch: pytest.MonkeyPatch, steps: int, paid: int, penalties: list[int], problem: str
) -> None:
    history = FakeHistory(
        make_event(Certified, block=1, job_id=7, certificate=Certificate(STEPS, b"", b"", "")),
        make_event(RoundOpened, block=2, job_id=7, round=1),
        make_event(Certified, block=3, job_id=7, certificate=Certificate(2 * STEPS, b"", b"", "")),
    )
    client = MagicMock(currency=HYDRA_TOKEN, address=ME, history=history)
    history.emit(TrainingOpened, job_id=7, terms=MagicMock(rate_per_sample=RATE))
    document = settlements.SettlementDocument([{"account": ME, "cumulative": paid}], steps=steps)
    monkeypatch.setattr(settlements, "read", lambda *_: document)
    monkeypatch.setattr(agent, "certified_samples", lambda *_: Counter(me=SAMPLES))
    warnings: list[str] = []
    earnings = agent.JobEarnings(
        MagicMock(peer_id="me"), JobMonitor(client, 7, lambda event: warnings.append(event.message), Path())
    )

    result = Result(bytes(32), paid, last=False, penalties=penalties, evidence_cid="")
    await earnings.review(make_event(ResultProposed, job_id=7, round=1, result=result, appeal_end=1000))

    assert len(warnings) == bool(problem)
    assert all(problem in warning and "verify 7 --appeal" in warning for warning in warnings)
