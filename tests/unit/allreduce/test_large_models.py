"""Honest work is not lost when gradients and transfers take minutes."""

from collections.abc import Mapping
from functools import partial

import pytest

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import log
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.core.workload import CommittedStep
from hydra_node.allreduce.options import CollectiveOptions
from hydra_node.allreduce.replication import state_transfer
from tests.simulators.allreduce.schedule import Crash, Pause, Schedule
from tests.simulators.allreduce.simulator import Machine, Simulator

OPTIONS = CollectiveOptions(min_members=3, history_bytes=0, grace=30.0)


class SlowGradients(Simulator):
    """A gradient takes 15 s, or the peer's entry in `seconds`. An empty local batch takes no time."""

    def __init__(self, schedule: Schedule, seconds: Mapping[str, float]) -> None:
        super().__init__(schedule, options=OPTIONS)
        self.seconds = seconds
        self.records: dict[int, StepRecord] = {}

    def _perform(self, machine: Machine, action: ev.Action) -> None:
        if isinstance(action, ev.RequestContribution):
            seconds = self.seconds.get(machine.name, 15.0) * any(start < stop for start, stop in action.ranges)
            self.gradient_seconds = (seconds, seconds)
        super()._perform(machine, action)

    def _apply(self, machine: Machine, committed: CommittedStep) -> ev.MemberEvent:
        self.records[committed.step] = committed.record
        return super()._apply(machine, committed)

    def contributors(self) -> list[int]:
        self.run()
        return [len(record.contributors) for record in self.records.values()]


@pytest.mark.parametrize("seconds", [{}, {"peer01": 0.0}], ids=["empty local batch", "forged gradient"])
def test_instant_contribution_does_not_make_the_others_stragglers(seconds: dict[str, float]) -> None:
    assert SlowGradients(Schedule(seed=1, peers=3, steps=3), seconds).contributors() == [3, 3, 3]


def test_member_slower_than_the_grace_period_is_excluded() -> None:
    assert SlowGradients(Schedule(seed=1, peers=3, steps=1), {"peer01": 90.0}).contributors() == [2]


def test_brief_stall_does_not_evict_a_member() -> None:
    schedule = Schedule(seed=1, peers=3, steps=1, pauses=(Pause(1, 4.0, 11.0),))
    assert SlowGradients(schedule, {}).contributors() == [3]


def test_slow_links_and_long_steps_replace_nobody() -> None:
    class SlowLinks(SlowGradients):
        def _deliver(self, source: str, target: str, message: msg.Message) -> None:
            self._at(
                25.0 * isinstance(message, msg.VectorMessage), lambda: Simulator._deliver(self, source, target, message)
            )

    report = SlowLinks(Schedule(seed=1, peers=3, steps=2, limit=400.0), {"peer00": 30.0}).run()
    assert report.steps == 2 and report.views == 1


class SlowCatchUp(SlowGradients):
    """A result takes 8 s to reach a learner, and a snapshot several steps."""

    snapshots = 0
    in_transit: frozenset[str] = frozenset()

    def _deliver(self, source: str, target: str, message: msg.Message) -> None:
        deliver = partial(super()._deliver, source, target, message)
        if isinstance(message, msg.Chunk):
            self._at(19.0, deliver)
        elif not isinstance(message, msg.CommittedEntries) or not any(
            e.result for e in msg.unpack_entries(message.payload)
        ):
            deliver()
        elif source not in self.in_transit:
            self.in_transit |= {source}
            self._notify(target, ev.ReceivingEntries(source, sum(map(len, message.payload))))
            self._at(8.0, lambda: setattr(self, "in_transit", self.in_transit - {source}))
            self._at(8.0, deliver)

    def _work(self, machine: Machine, action: ev.Action) -> None:
        self.snapshots += isinstance(action, ev.Restore)
        super()._work(machine, action)


@pytest.mark.parametrize("away", [36.0, 40.0, 48.0])
def test_restarted_member_rejoins_with_one_snapshot(away: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """One result exceeds every limit in bytes."""
    monkeypatch.setattr(log, "CATCH_UP_BYTES", 0)
    monkeypatch.setattr(state_transfer, "BATCH_BYTES", 0)
    sim = SlowCatchUp(Schedule(seed=1, peers=3, steps=12, crashes=(Crash(2, 30, False, away),), limit=400.0), {})
    assert sim.contributors()[-2:] == [3, 3]
    assert sim.snapshots == 1
