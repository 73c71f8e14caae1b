"""Only a final result names a job's model."""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node import settlements
from hydra_node.jobs.final_checkpoint import NoModelError, audit_warnings, final_checkpoint
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld.unixfs import cid_of

MODEL = cid_of(b"a model")


@pytest.fixture
def client(monkeypatch: pytest.MonkeyPatch) -> Any:
    """A chain whose final results are the documents in `settled`."""
    client = MagicMock(settled=[])
    client.training.terms().steps = 10
    client.history.find()[-1].job.ended_at = 0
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


@pytest.mark.parametrize("steps", [4, 10])
@pytest.mark.parametrize("unpaid", [{}, {"missing": 4}, {"unposted": 4}])
def test_unchecked_work_and_an_early_end_are_reported(client: Any, unpaid: dict[str, int], steps: int) -> None:
    client.settled = [settlements.SettlementDocument([], (settlements.TrainerStatement("eve", unpaid=unpaid),), steps)]
    assert len(audit_warnings(client, client, 2)) == len(unpaid) + (steps < 10)
