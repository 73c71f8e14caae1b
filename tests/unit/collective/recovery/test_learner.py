"""Somebody catches up: each entry comes to it about once, however far behind it is and however long applying takes."""

import numpy as np
import pytest

from hydra_node.collective.member import Member
from hydra_node.collective.options import Options
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.record import StepRecord
from hydra_node.testing.collective.schedule import Death, Schedule
from hydra_node.testing.collective.simulator import Machine, World


class Watched(World):
    """Counts what is sent to those who catch up."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule)
        self.asked = 0
        self.answers: list[int] = []
        self.entries = 0

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        message = action.message
        if isinstance(message, msg.Committed):
            self.answers.append(len(message.payload))
            self.entries += len(msg.unpack_entries(message.payload)) if message.payload else 0
        elif isinstance(message, msg.Status) and message.ask:
            self.asked += 1
        super()._transmit(source, action)


def test_a_member_that_returns_far_behind_is_sent_each_entry_once_or_twice() -> None:
    world = Watched(Schedule(seed=21, peers=4, steps=120, deaths=(Death(2, 150, False, 15.0),)))
    report = world.run()
    log = world.machines["peer00"].member.log
    assert log is not None and report.views == 3
    assert world.entries <= 2 * log.height
    assert world.asked <= log.height


class SlowState(World):
    """A state takes as long to arrive as ten steps to be taken."""

    states = 0

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        late = 0.0
        if isinstance(message, msg.Chunk):
            self.states += message.start == 0
            late = 3.0
        self._at(late, lambda: super(SlowState, self)._deliver(source, target, message))


FORGETFUL = Options(min_members=4, history_bytes=0)
"""Nobody keeps more than the newest result for long."""


def test_a_state_travels_once_though_the_others_go_on_meanwhile() -> None:
    world = SlowState(Schedule(seed=3, peers=4, steps=80, deaths=(Death(2, 150, False, 2.0),)), options=FORGETFUL)
    assert world.run().views == 3
    assert world.states == 1


@pytest.mark.parametrize("odd", [0, 2])
def test_who_differs_comes_to_the_others_state_though_they_go_on_meanwhile(odd: int) -> None:
    """The leader and another one; the world checks that all end alike."""
    world = SlowState(Schedule(seed=3, peers=4, steps=80), options=FORGETFUL)
    world.machines[f"peer{odd:02d}"].parameters += np.float32(1)
    world.run()
    assert world.states <= 2
    log = world.machines["peer01"].member.log
    assert log is not None and len(log.view.members) == 4


def test_a_newcomer_whose_connection_to_the_leader_broke_once_is_admitted_all_the_same() -> None:
    class Broken(World):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            super()._deliver(source, target, message)
            if target == "peer04" and isinstance(message, msg.Committed):
                self._tell(target, ev.PeerDown("peer00"))

    assert Broken(Schedule(seed=9, peers=4, steps=60, late=1)).run().views == 2


def test_a_newcomer_waits_for_those_who_had_no_reason_to_speak_to_it_before() -> None:
    records: list[StepRecord] = []

    class Recording(Member):
        def handle(self, event: ev.Event, now: float) -> list[ev.Action]:
            actions = super().handle(event, now)
            records.extend(action.committed.record for action in actions if isinstance(action, ev.Apply))
            return actions

    for seed in range(5):
        World(Schedule(seed=seed, peers=4, steps=120, deaths=(Death(2, 150, False, 15.0),)), Recording).run()
    together = [record for record in records if len(record.members) == 4 and record.view > 0]
    assert together
    assert all(set(record.contributors) == set(record.members) for record in together)


def test_two_who_join_one_at_the_same_time_do_not_wait_for_each_other() -> None:
    class Founded(World):
        """The first begins alone, which those who come later never do."""

        def _start(self, index: int) -> None:
            self.options = Options(min_members=min(2, index + 1))
            super()._start(index)

    for seed in range(30):
        assert Founded(Schedule(seed=seed, peers=1, steps=100, late=2, limit=60.0)).run().steps == 100


def test_a_slow_donor_whose_chunk_comes_when_others_were_asked_is_not_taken_for_a_liar() -> None:
    class Late(World):
        """The first chunk takes longer than its receiver waits."""

        slow = 30.0

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            late = 0.0
            if isinstance(message, msg.Chunk):
                late, self.slow = self.slow, 0.0
            self._at(late, lambda: super(Late, self)._deliver(source, target, message))

    world = Late(Schedule(seed=3, peers=4, steps=200, deaths=(Death(2, 150, False, 2.0),)), options=FORGETFUL)
    world.run()
    assert not any(machine.member.context.distrusted for machine in world.machines.values())
