"""Who is let into a swarm."""

import pytest

from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.testing.collective.invariants import ToyKeys


def member(name: str, codec: str, count: int) -> Member:
    return Member(name, 1, b"swarm", ToyKeys(name), Options(min_members=count, codec=codec))


def said(to: Member, sender: Member, message: msg.Message) -> list[msg.Message]:
    """What a member answers."""
    actions = to.handle(ev.Received(sender.context.me, message), 0.0)
    return [action.message for action in actions if isinstance(action, ev.Send) and action.to == sender.context.me]


@pytest.mark.parametrize("count", [1, 2], ids=["a swarm that exists", "a swarm that forms"])
def test_one_with_another_codec_stays_outside_and_both_owners_are_told(
    count: int, caplog: pytest.LogCaptureFixture
) -> None:
    inside, outside = member("a", "fp32", count), member("b", "int8", 2)
    inside.handle(ev.Tick(), 0.0)
    greeting = outside.formation.greeting()
    answers = said(inside, outside, greeting) + said(inside, outside, greeting)
    assert all(isinstance(answer, msg.Hello) for answer in answers)
    assert said(outside, inside, inside.formation.greeting()) == []
    assert outside.log is None and (inside.log is None) == (count == 2)
    told = [record.getMessage() for record in caplog.records if "codec" in record.getMessage()]
    assert [text.split()[0] for text in told] == ["b", "a"], "each is told once"
