"""A learner receives each entry about once, regardless of its lag and apply time."""

import numpy as np
import pytest

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.member import Member
from hydra_node.allreduce.options import CollectiveOptions
from tests.simulators.allreduce.schedule import Crash, Schedule
from tests.simulators.allreduce.simulator import Machine, Simulator


class Watched(Simulator):
    """Counts the data sent to learners."""

    def __init__(self, schedule: Schedule) -> None:
        super().__init__(schedule)
        self.asked = 0
        self.answers: list[int] = []
        self.entries = 0

    def _transmit(self, source: Machine, action: ev.Send) -> None:
        message = action.message
        if isinstance(message, msg.CommittedEntries):
            self.answers.append(len(message.payload))
            self.entries += len(msg.unpack_entries(message.payload)) if message.payload else 0
        elif isinstance(message, msg.Status) and message.ask:
            self.asked += 1
        super()._transmit(source, action)


@pytest.mark.slow
def test_lagging_member_receives_each_entry_at_most_twice() -> None:
    sim = Watched(Schedule(seed=21, peers=4, steps=120, crashes=(Crash(2, 150, False, 15.0),), has_roster=False))
    report = sim.run()
    log = sim.machines["peer00"].member.log
    assert log is not None and report.views == 3
    assert sim.entries <= 2 * log.height
    assert sim.asked <= log.height


class SlowState(Simulator):
    """A snapshot transfer takes ten steps."""

    states = 0

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        late = 0.0
        if isinstance(message, msg.Chunk):
            self.states += message.start == 0
            late = 3.0
        self._at(late, lambda: super(SlowState, self)._deliver(source, target, message))


NO_HISTORY = CollectiveOptions(min_members=4, history_bytes=0)
"""Retains only the latest result."""


def test_snapshot_is_sent_once_while_training_continues() -> None:
    sim = SlowState(
        Schedule(seed=3, peers=4, steps=80, crashes=(Crash(2, 150, False, 2.0),), has_roster=False), options=NO_HISTORY
    )
    assert sim.run().views == 3
    assert sim.states == 1


@pytest.mark.slow
@pytest.mark.parametrize("odd", [0, 2])
def test_diverged_member_resyncs_while_training_continues(odd: int) -> None:
    """Covers the leader and a follower; the simulator checks convergence."""
    sim = SlowState(Schedule(seed=3, peers=4, steps=80, has_roster=False), options=NO_HISTORY)
    sim.machines[f"peer{odd:02d}"].parameters += np.float32(1)
    sim.run()
    assert sim.states <= 2
    log = sim.machines["peer01"].member.log
    assert log is not None and len(log.view.members) == 4


def test_learner_is_admitted_after_a_disconnect_from_the_leader() -> None:
    class Broken(Simulator):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            super()._deliver(source, target, message)
            if target == "peer04" and isinstance(message, msg.CommittedEntries):
                self._notify(target, ev.PeerDown("peer00"))

    assert Broken(Schedule(seed=9, peers=4, steps=60, late=1, has_roster=False)).run().views == 2


@pytest.mark.slow
def test_new_member_does_not_suspect_peers_for_earlier_silence() -> None:
    records: list[StepRecord] = []

    class Recording(Member):
        def handle(self, event: ev.MemberEvent, now: float) -> list[ev.Action]:
            actions = super().handle(event, now)
            records.extend(action.committed.record for action in actions if isinstance(action, ev.Apply))
            return actions

    for seed in range(5):
        Simulator(
            Schedule(seed=seed, peers=4, steps=120, crashes=(Crash(2, 150, False, 15.0),), has_roster=False), Recording
        ).run()
    together = [record for record in records if len(record.members) == 4 and record.view > 0]
    assert together
    assert all(set(record.contributors) == set(record.members) for record in together)


@pytest.mark.slow
def test_concurrent_learners_do_not_wait_for_each_other() -> None:
    class Founded(Simulator):
        """Only the first peer may bootstrap alone."""

        def _start(self, index: int) -> None:
            self.options = CollectiveOptions(min_members=min(2, index + 1))
            super()._start(index)

    for seed in range(30):
        assert Founded(Schedule(seed=seed, peers=1, steps=100, late=2, limit=60.0, has_roster=False)).run().steps == 100


@pytest.mark.slow
def test_slow_donor_is_not_distrusted_for_a_late_chunk() -> None:
    class Late(Simulator):
        """The first chunk arrives after the receiver's timeout."""

        slow = 30.0

        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            late = 0.0
            if isinstance(message, msg.Chunk):
                late, self.slow = self.slow, 0.0
            self._at(late, lambda: super(Late, self)._deliver(source, target, message))

    sim = Late(
        Schedule(seed=3, peers=4, steps=200, crashes=(Crash(2, 150, False, 2.0),), has_roster=False), options=NO_HISTORY
    )
    sim.run()
    assert not any(machine.member.replica.transfer.distrusted for machine in sim.machines.values())
