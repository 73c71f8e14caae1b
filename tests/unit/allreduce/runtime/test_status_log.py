"""Operator log messages of a waiting member."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.allreduce.core.events import MemberRole
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.runtime.driver import StatusLog


def member(role: MemberRole, *, done: bool = False, synced: bool = True) -> Any:
    context = SimpleNamespace(synced=synced, options=SimpleNamespace(min_members=2), policy=TRUSTED_PEERS)
    log = SimpleNamespace(view=SimpleNamespace(members=("ada", "bob")))
    return SimpleNamespace(role=role, done=done, missing=("bob",), context=context, log=log)


def test_quorum_loss_and_recovery_are_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    waiting = StatusLog()
    for role in (
        MemberRole.MEMBER,
        MemberRole.WAITING,
        MemberRole.LEARNING,
        MemberRole.WAITING,
        MemberRole.MEMBER,
        MemberRole.MEMBER,
    ):
        waiting.role_changed(member(role))
    assert [text.split(":")[0] for text in caplog.messages] == [
        "quorum lost",
        "quorum restored",
    ]
    assert caplog.messages[0].endswith("missing: bob; if they are gone for good, see Swarm.take_over")


def test_finished_member_does_not_report_quorum_loss(caplog: pytest.LogCaptureFixture) -> None:
    StatusLog().role_changed(member(MemberRole.WAITING, done=True))
    assert caplog.messages == []


def test_joining_member_logs_what_it_waits_for(caplog: pytest.LogCaptureFixture) -> None:
    waiting = StatusLog()
    for _ in range(2):
        waiting.explain_wait(member(MemberRole.FORMING), 0)
    waiting.explain_wait(member(MemberRole.LEARNING, synced=False), 1)
    assert len(caplog.messages) == 1, "a pending restore must not be logged"
    waiting.explain_wait(member(MemberRole.LEARNING), 1)
    assert "waiting for admission" in caplog.messages[1]
    waiting.explain_wait(member(MemberRole.RESTARTED), 1)
    assert caplog.messages[2].endswith("missing: bob")
