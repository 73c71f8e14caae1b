"""Only a final result names a job's model."""

from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.bindings.structs import Certificate
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.jobs.model_card import describe_coverage
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.certified_head import Certification
from hydra_node.protocol.jobs.job_files import NoModelError, audit_warnings, final_checkpoint
from tests.support.training.programs import digits_spec

MODEL = cid_of(b"a model")


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A chain whose final results are the documents in `settled`."""
    client = MagicMock(settled=[])
    client.history.latest().job.ended_at = 0
    monkeypatch.setattr(settlements, "settled_rounds", lambda *_: client.settled)
    monkeypatch.setattr(settlements, "read", lambda _ipfs, document: document)
    return client


async def test_there_is_no_model_until_a_result_names_it(client: Any) -> None:
    for model in ("", str(MODEL)):
        with pytest.raises(NoModelError):
            await final_checkpoint(client, client, 2)
        client.settled.append(settlements.SettlementDocument([], model=model))
    assert await final_checkpoint(client, client, 2) == MODEL


async def test_an_unreadable_result_is_not_taken_for_one_without_a_model(
    client: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    client.settled.append(MagicMock())
    monkeypatch.setattr(settlements, "read", MagicMock(side_effect=ContentNotFoundError("no peer")))
    with pytest.raises(settlements.ResultUnavailableError, match=r"is unavailable.*30 days"):
        await final_checkpoint(client, client, 2)


def test_an_early_end_and_false_work_are_reported() -> None:
    def warnings(step: int = 10, **fields: Any) -> str:
        document = settlements.SettlementDocument([], **{"steps": 10, **fields})
        return "; ".join(audit_warnings(document, digits_spec(steps=10), step))

    eve = settlements.TrainerStatement("eve", samples=4, offense="signed a false sum")
    assert warnings(trainers=(settlements.TrainerStatement("ann", samples=4),)) == ""
    assert warnings(steps=4) == "the job ended after 4 of 10 steps"
    assert warnings(false_steps=(3, 7)).endswith("after their certification: 3, 7")
    assert warnings(step=7, false_steps=(3, 7)).endswith("after their certification: 3")
    assert "1 trainer convicted" in warnings(trainers=(eve,))


def test_the_model_card_says_what_was_replayed() -> None:
    first = Certification(1, 0, Certificate(30, b"", b"", ""), signers=1)
    second = Certification(1, 30, Certificate(40, b"", b"", ""), signers=2)
    text = describe_coverage(0.5, [first, second])
    assert "at least 1 validator." in text and "50% of the steps" in text and "does not exclude" in text
    assert "replayed nothing" in describe_coverage(0, [first]) and "replay it first" in describe_coverage(1, [first])
