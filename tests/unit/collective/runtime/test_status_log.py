"""What the owner of a machine reads while its member waits."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.collective.protocol.events import Role
from hydra_node.collective.runtime.status_log import Waiting


def member(role: Role, *, done: bool = False, settled: bool = True) -> Any:
    context = SimpleNamespace(settled=settled, options=SimpleNamespace(min_members=2))
    log = SimpleNamespace(view=SimpleNamespace(members=("ada", "bob")))
    return SimpleNamespace(role=role, done=done, missing=("bob",), context=context, log=log)


def test_a_standstill_and_its_end_are_told_once(caplog: pytest.LogCaptureFixture) -> None:
    waiting = Waiting()
    for role in (Role.MEMBER, Role.WAITING, Role.BLIND, Role.WAITING, Role.MEMBER, Role.MEMBER):
        waiting.role_changed(member(role))
    assert [text.split(":")[0] for text in caplog.messages] == [
        "the swarm stands still",
        "enough members answer again",
    ]
    assert caplog.messages[0].endswith("missing: bob")


def test_who_has_taken_the_last_step_waits_for_nobody(caplog: pytest.LogCaptureFixture) -> None:
    Waiting().role_changed(member(Role.WAITING, done=True))
    assert caplog.messages == []


def test_a_newcomer_says_what_it_waits_for(caplog: pytest.LogCaptureFixture) -> None:
    waiting = Waiting()
    for _ in range(2):
        waiting.newcomer(member(Role.FORMING), 0)
    waiting.newcomer(member(Role.LEARNING, settled=False), 1)
    assert len(caplog.messages) == 1, "a state on its way is no reason to speak"
    waiting.newcomer(member(Role.LEARNING), 1)
    assert "let in" in caplog.messages[1]
    waiting.newcomer(member(Role.BACK), 1)
    assert caplog.messages[2].endswith("missing: bob")
