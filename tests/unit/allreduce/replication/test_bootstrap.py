"""Admission during bootstrap."""

import pytest

from harness.fake_keys import FakeKeys
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.context import Context
from hydra_node.allreduce.core.policy import TRUSTED_PEERS
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions


def member(name: str, count: int) -> Member:
    return Member(
        Context(name, 1, b"swarm", FakeKeys(name), CollectiveOptions(min_members=count), policy=TRUSTED_PEERS)
    )


def responses(to: Member, sender: Member, message: msg.Message) -> list[msg.Message]:
    """Return the member's responses."""
    actions = to.handle(ev.Received(sender.context.me, message), 0.0)
    return [action.message for action in actions if isinstance(action, ev.Send) and action.to == sender.context.me]


def proposals(actions: list[ev.Action]) -> list[msg.Message]:
    return [each.message for each in actions if isinstance(each, ev.Send) and isinstance(each.message, msg.Genesis)]


def test_a_slow_first_member_joins_the_swarm_that_formed_without_it() -> None:
    first, second, third = member("a", 1), member("b", 2), member("c", 2)
    second.handle(ev.Discovered(("c",)), 0.0)
    (proposal,) = proposals(second.handle(ev.Received("c", third.formation.bootstrap.make_hello()), 0.0))
    responses(second, third, *responses(third, second, proposal))
    assert second.log is not None

    first.handle(ev.Tick(), 0.0)
    assert first.log is None, "it has not looked for others yet"
    first.handle(ev.Discovered(("b", "c")), 0.0)
    first.handle(ev.Tick(), 20.0)
    assert first.log is None, "the others have not answered yet"
    first.handle(ev.Received("b", *responses(second, first, first.formation.bootstrap.make_hello())), 20.0)
    assert first.log is not None and first.log.genesis == second.log.genesis


@pytest.mark.parametrize(("event", "time"), [(ev.PeerDown("a"), 21.0), (ev.Tick(), 31.0)], ids=["down", "silent"])
def test_newcomers_wait_for_a_discovered_peer_until_it_is_gone(event: ev.MemberEvent, time: float) -> None:
    second, hello = member("b", 2), member("c", 2).formation.bootstrap.make_hello()
    second.handle(ev.Discovered(("a", "c")), 0.0)
    assert not proposals(second.handle(ev.Received("c", hello), 20.0)), "a may be training already"
    assert proposals(second.handle(event, time) + second.handle(ev.Received("c", hello), time))
