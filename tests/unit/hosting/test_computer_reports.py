"""What a host makes of its members' reports."""

import json

import pytest

from hydra_node import Computer, ComputerState
from hydra_node.chain.embedded import jsonrpc
from hydra_node.hosting.members import GroupMember, HostService, MemberBook
from hydra_node.hosting.server import ComputerReports

ANN = GroupMember(name="Ann", key=b"a", account="0xa", welcome_wei=0, invitation=1)
EVE = GroupMember(name="Eve", key=b"e", account="0xe", welcome_wei=0, invitation=1)
PAGE = GroupMember(name=HostService.PAGE, key=b"p", account="0xp", welcome_wei=0)
GONE = GroupMember(name="Gone", key=b"g", account="0xg", welcome_wei=0, invitation=1, is_removed=True)
BOOK = MemberBook((PAGE, ANN, EVE, GONE))


def ready(name: str = "", is_tab: bool = False, reason: str = "") -> Computer:
    return Computer(name, is_tab, ComputerState.READY, reason, 4)


def test_a_laptop_that_is_shut_is_away_within_a_minute_and_a_closed_tab_vanishes() -> None:
    attendance = ComputerReports()
    attendance.note(ANN, ready(), now=1000)
    attendance.note(PAGE, ready(), now=1000)  # the page's own trainer
    attendance.note(PAGE, ready("Ann", is_tab=True), now=1000)
    ann, eve, tab = attendance.computers(BOOK, now=1010)
    assert (ann, tab) == (ready("Ann"), ready("Ann", is_tab=True))
    assert eve.state is ComputerState.AWAY and "not volunteering" in eve.reason

    ann, _ = attendance.computers(BOOK, now=1060)
    assert ann.state is ComputerState.AWAY and ann.reason.startswith("last seen at ") and ann.cores == 4


def test_a_member_speaks_only_for_itself_and_in_one_printable_line() -> None:
    attendance = ComputerReports()
    attendance.note(EVE, ready("Ann"), now=0)
    attendance.note(EVE, ready("Ann", is_tab=True, reason="a\n\x1b\u202eb"), now=0)
    ann, eve = attendance.computers(BOOK, now=0)
    assert ann.state is ComputerState.AWAY and eve == ready("Eve", reason="ab")


@pytest.mark.parametrize("wrong", [{"reason": 161 * "x"}, {"cores": -1}, {"cores": 10**6}, {"state": "online"}])
async def test_a_report_is_bounded(wrong: dict[str, object]) -> None:
    def take(report: Computer) -> str:
        return "taken"

    async def send(report: dict[str, object]) -> bytes:
        return await jsonrpc.respond({"take": take}, json.dumps({"method": "take", "params": [report]}).encode())

    valid = {"name": "", "is_tab": False, "state": "ready", "reason": "", "cores": 4}
    assert b"taken" in await send(valid)
    assert b"invalid params" in await send(valid | wrong)
