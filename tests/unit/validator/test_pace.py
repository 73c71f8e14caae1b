"""When a member of a committee needs quick polls of the chain."""

from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node.chain.bindings.events import Committed
from hydra_node.chain.enums import Kind
from hydra_validator.committee.agent import DORMANT_SECONDS, JobAgent
from tests.support.events import FakeHistory

NOW = 1000


def agent_of(**changes: Any) -> Any:
    """Return a member's agent in a host's campaign, which has been open for long and will stay so."""
    job = {"kind": Kind.CAMPAIGN, "started_at": 1, "work_end": 2 * NOW, "canceled_at": 0, "ended_at": 0} | changes
    judge = MagicMock(job_id=1, job=MagicMock(**job))
    watch = judge.services.watch
    watch.now, watch.client.history = NOW, FakeHistory()
    watch.client.history.is_hosted = True
    return JobAgent(judge, MagicMock(), MagicMock())


def test_a_hosts_quiet_campaign_rests_until_somebody_submits() -> None:
    agent = agent_of()
    assert not agent._is_urgent()
    agent._history.emit(Committed, job_id=1, timestamp=NOW)
    assert agent._is_urgent()


@pytest.mark.parametrize(
    "changes", [{"kind": Kind.TRAINING}, {"started_at": 0}, {"canceled_at": NOW}, {"work_end": NOW + DORMANT_SECONDS}]
)
def test_nothing_else_rests(changes: dict[str, int]) -> None:
    assert agent_of(**changes)._is_urgent()


def test_no_campaign_rests_on_a_public_chain() -> None:
    agent = agent_of()
    agent._history.is_hosted = False
    assert agent._is_urgent()
