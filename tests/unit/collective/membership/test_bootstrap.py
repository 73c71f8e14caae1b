"""Admission during bootstrap."""

import pytest

from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.testing.collective.invariants import FakeKeys


def member(name: str, codec: str, count: int) -> Member:
    return Member(name, 1, b"swarm", FakeKeys(name), Options(min_members=count, codec=codec))


def responses(to: Member, sender: Member, message: msg.Message) -> list[msg.Message]:
    """Return the member's responses."""
    actions = to.handle(ev.Received(sender.context.me, message), 0.0)
    return [action.message for action in actions if isinstance(action, ev.Send) and action.to == sender.context.me]


@pytest.mark.parametrize("count", [1, 2], ids=["existing swarm", "forming swarm"])
def test_codec_mismatch_prevents_joining_and_warns_on_both_sides(count: int, caplog: pytest.LogCaptureFixture) -> None:
    inside, outside = member("a", "fp32", count), member("b", "int8", 2)
    inside.handle(ev.Tick(), 0.0)
    hello = outside.bootstrap.make_hello()
    answers = responses(inside, outside, hello) + responses(inside, outside, hello)
    assert all(isinstance(answer, msg.Hello) for answer in answers)
    assert responses(outside, inside, inside.bootstrap.make_hello()) == []
    assert outside.log is None and (inside.log is None) == (count == 2)
    warnings = [record.getMessage() for record in caplog.records if "codec" in record.getMessage()]
    assert [text.split()[0] for text in warnings] == ["b", "a"], "each side warns once"
