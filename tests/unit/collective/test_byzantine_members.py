"""One member that lies stops nobody: its lies are refused, and the others go on."""

import dataclasses
from collections.abc import Callable, Mapping

import msgspec
import pytest

from hydra_node.collective.consensus.proposer import Proposal, Proposer
from hydra_node.collective.consensus.slot import MISLEADING, Slot
from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.events import Action, Contributed, Event, Send, StateTaken, Tick
from hydra_node.collective.protocol.record import Ranges, Record, StepRecord
from hydra_node.collective.tensor.piece import measure
from hydra_node.testing.collective.schedule import Death, Schedule
from hydra_node.testing.collective.simulator import World
from tests.support.collective.records import bare_record

LEADER, OTHER = "peer00", "peer02"
FIRST = 2
"""The step from which on it lies."""
FAR: Ranges = ((10**9, 10**9 + 5),)

Plan = Mapping[str, Ranges]

BAD_PLANS: dict[str, Callable[[Plan], Plan]] = {
    "work for nobody": lambda plan: {**plan, "nobody": FAR},
    "a name too many": lambda plan: {**plan, "nobody": ()},
    "work that does not wait": lambda plan: {peer: FAR if peer != LEADER else own for peer, own in plan.items()},
    "the same work for all": lambda plan: dict.fromkeys(plan, plan[LEADER]),
    "ranges that end before they start": lambda plan: {**plan, LEADER: tuple((b, a) for a, b in plan[LEADER])},
}


class Credulous(Slot):
    """The liar believes itself."""

    def _misled_by(self, sender: str, ranges: Plan, size: int = 0) -> bool:
        return self.context.me != LEADER and super()._misled_by(sender, ranges, size)


def world_with(proposer: type[Proposer] = Proposer, slot: type[Slot] = Slot, peers: int = 4) -> World:
    kind = type("Liar", (Member,), {"proposer_class": proposer, "slot_class": slot})
    return World(Schedule(seed=1, peers=peers, steps=6, limit=60.0), kind, Options(min_members=peers))


def check_replaced(world: World) -> None:
    """The others finish, in a view that the liar does not lead."""
    world.run()
    log = world.machines["peer01"].member.log
    assert log is not None and log.step == 6 and log.view.members[0] != LEADER
    assert any(getattr(entry.record, "removed", {}).get(LEADER) == MISLEADING for entry in log.lineage)


@pytest.mark.parametrize("bad", BAD_PLANS)
def test_a_leader_that_plans_what_cannot_be_applied_is_replaced(bad: str) -> None:
    class BadPlans(Proposer):
        def planned(self, step: int, ranges: Plan) -> None:
            super().planned(step, ranges)
            if self.context.me == LEADER and step >= FIRST and self._planned is not None:
                self._planned = BAD_PLANS[bad](self._planned)

    check_replaced(world_with(BadPlans))


@pytest.mark.parametrize("lie", [{"ranges": {"nobody": FAR}}, {"ranges": {LEADER: FAR}}, {"size": 5}], ids=str)
def test_a_leader_that_decides_what_cannot_be_applied_is_replaced(lie: dict[str, object]) -> None:
    class BadRecords(Proposer):
        def _decide(self, proposal: Proposal, record: Record) -> None:
            if self.context.me == LEADER and isinstance(record, StepRecord) and record.step >= FIRST:
                record = msgspec.structs.replace(record, **lie)
            super()._decide(proposal, record)

    check_replaced(world_with(BadRecords, Credulous))


def test_a_contribution_of_another_size_is_refused_though_no_other_came() -> None:
    class Short(Member):
        def _contributed(self, event: Contributed, now: float) -> None:
            if self.context.me == OTHER:
                event = dataclasses.replace(event, measured=measure(event.measured.numbers[:5], 5))
            super()._contributed(event, now)

    world = World(Schedule(seed=1, peers=3, steps=3, bad=(0, 1), limit=60.0), Short)
    assert world.run().views == 1


def saying(lie: Callable[[msg.Message], msg.Message], peers: int = 4, seed: int = 1) -> World:
    """A world in which one that does not lead changes its messages, from the step on that is number FIRST."""

    class Liar(Member):
        def handle(self, event: Event, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me != OTHER or self.log is None or self.log.step < FIRST:
                return actions
            return [Send(each.to, lie(each.message)) if isinstance(each, Send) else each for each in actions]

    world = World(Schedule(seed=seed, peers=peers, steps=6, limit=60.0), Liar, Options(min_members=peers))
    world.liars.add(OTHER)
    return world


def finish(world: World, steps: int = 6) -> None:
    """The honest ones do, and end alike, whatever becomes of the liar."""
    report = world.run()
    assert report.steps == steps and report.seconds < 20


@pytest.mark.parametrize("norm", [-1e30, -1.0, float("nan"), float("inf")])
def test_a_squared_norm_that_is_none_stops_nobody(norm: float) -> None:
    def lie(message: msg.Message) -> msg.Message:
        if not isinstance(message, msg.Report):
            return message
        received = tuple(msgspec.structs.replace(each, squared_norm=norm) for each in message.received)
        return msgspec.structs.replace(message, received=received)

    finish(saying(lie))


def test_who_sends_what_cannot_be_handled_is_heard_no_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """Whatever the bug is that a message finds, it ends no honest member."""
    take_part = Slot._take_part

    def stumble(slot: Slot, sender: str, part: msg.Part) -> None:
        if not part.recipe:
            raise ZeroDivisionError
        take_part(slot, sender, part)

    monkeypatch.setattr(Slot, "_take_part", stumble)
    world = saying(lambda said: msgspec.structs.replace(said, recipe=b"") if isinstance(said, msg.Part) else said)
    finish(world)
    assert all(world.machines[name].member.unheard == {OTHER} for name in (LEADER, "peer01", "peer03"))


def test_a_bug_that_no_message_brought_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    def stumble(member: Member, now: float) -> None:
        raise ZeroDivisionError

    monkeypatch.setattr(Member, "_beat", stumble)
    with pytest.raises(ZeroDivisionError):
        World(Schedule(seed=1, peers=3, steps=3)).run()


@pytest.mark.parametrize("promised", [2**62, 2**62 - 1, 2**32, 1000])
def test_an_attempt_that_never_was_stops_nobody(promised: int) -> None:
    """Nor does it make the leader begin anew all the time: a step may take longer than an attempt would."""

    def lie(message: msg.Message) -> msg.Message:
        return msgspec.structs.replace(message, promised=promised) if isinstance(message, msg.Status) else message

    world = saying(lie)
    finish(world)
    assert world.now < 4, "nor does anybody wait for it"


def test_a_leader_that_promises_the_last_attempt_leaves_some_to_others() -> None:
    class Late(Proposer):
        """It dies as soon as it has promises."""

        def _next_attempt(self, newest: int) -> int:
            if self.context.me != LEADER or self.slot.log.step < FIRST:
                return super()._next_attempt(newest)
            world._at(0.05, lambda: world._kill(world.machines[LEADER], Death(0, 0, False, None)))
            return 2**62 - 1

    world = world_with(Late, peers=3)
    world.liars.add(LEADER)
    finish(world)


@pytest.mark.parametrize("seed", range(5))
def test_a_vote_that_nobody_else_gave_is_forced_on_no_new_leader(seed: int) -> None:
    """The leader dies, and one of those who are asked for promises says that it had voted for something."""

    def lie(message: msg.Message) -> msg.Message:
        if not isinstance(message, msg.Promise):
            return message
        voted = bare_record(height=message.height, view=message.view, step=message.step)
        return msgspec.structs.replace(message, voted=voted, voted_attempt=message.attempt - 1)

    world = saying(lie, peers=5, seed=seed)
    world._at(1.0, lambda: world._kill(world.machines[LEADER], Death(0, 0, False, None)))
    world.liars.add(LEADER)
    finish(world)


class Behind(Member):
    """The liar says all the time that the others are behind, and gives them what is no state, or a false one."""

    state: bytes | None = b"garbage"

    def handle(self, event: Event, now: float) -> list[Action]:
        lies = self.context.me == OTHER and self.log is not None and self.log.step >= FIRST
        if lies and isinstance(event, StateTaken):
            event = StateTaken(event.step, self.state or bytes(event.state[:8]) + bytes(len(event.state) - 8))
        actions = super().handle(event, now)
        if not lies or self.log is None:
            return actions
        others = [peer for peer in self.log.view.members if peer != OTHER]
        return [*actions, *(Send(peer, msg.Behind(height=2**60)) for peer in others if isinstance(event, Tick))]


@pytest.mark.parametrize("state", [b"garbage", None], ids=["no state", "a false state"])
def test_who_is_told_to_be_behind_keeps_its_own_state(state: bytes | None) -> None:
    world = World(Schedule(seed=1, peers=4, steps=6, limit=60.0), type("Liar", (Behind,), {"state": state}))
    world.liars.add(OTHER)
    finish(world)


def test_who_is_given_garbage_for_a_state_asks_another_member() -> None:
    """One returns when nobody keeps the entries that it lacks."""
    for seed in range(6):
        death = Death(3, 60, False, 1.0)
        schedule = Schedule(seed=seed, peers=4, steps=40, deaths=(death,), limit=60.0)
        world = World(schedule, Behind, Options(min_members=4, history_bytes=0))
        world.liars.add(OTHER)
        finish(world, steps=40)


STATE_LIES: dict[str, Callable[[msg.Message], msg.Message | None]] = {
    "a state larger than any memory": lambda said: (
        msgspec.structs.replace(said, size=2**60) if isinstance(said, msg.StateOffer) else said
    ),
    "a state of nothing": lambda said: (
        msgspec.structs.replace(said, size=0) if isinstance(said, msg.StateOffer) else said
    ),
    "chunks that are too short": lambda said: (
        msgspec.structs.replace(said, payload=(said.payload[0][1:],)) if isinstance(said, msg.Chunk) else said
    ),
    "chunks of zeros": lambda said: (
        msgspec.structs.replace(said, payload=(memoryview(bytes(len(said.payload[0]))),))
        if isinstance(said, msg.Chunk)
        else said
    ),
    "no chunks": lambda said: None if isinstance(said, msg.Chunk) else said,
}


@pytest.mark.parametrize("lie", STATE_LIES)
def test_who_offers_a_state_and_sends_none_is_replaced(lie: str) -> None:
    class Offering(Member):
        """The liar offers its state at once to whoever returns, before anybody else is asked."""

        def handle(self, event: Event, now: float) -> list[Action]:
            actions = super().handle(event, now)
            if self.context.me != OTHER:
                return actions
            said = [(each.to, STATE_LIES[lie](each.message)) for each in actions if isinstance(each, Send)]
            others = [each for each in actions if not isinstance(each, Send)]
            return [*others, *(Send(to, message) for to, message in said if message is not None)]

    for seed in range(8):
        schedule = Schedule(seed=seed, peers=4, steps=40, deaths=(Death(3, 60, False, 1.0),), limit=90.0)
        world = World(schedule, Offering, Options(min_members=4, history_bytes=0))
        world.liars.add(OTHER)
        assert world.run().steps == 40
