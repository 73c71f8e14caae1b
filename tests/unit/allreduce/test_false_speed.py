"""The leader times the members itself, so that no message can win one of four equal machines a large share."""

import itertools
from dataclasses import replace

import msgspec
import pytest

from harness.devices import MEGABIT, Device
from harness.virtual_swarm import Job, Swarm
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import count_samples

JOB = Job(parameters=96_000, samples=300, codec="int4")


def swarm_of(seconds_per_sample: list[float]) -> Swarm:
    return Swarm([Device(50 * MEGABIT, 20 * MEGABIT, 0.05, 0, seconds) for seconds in seconds_per_sample], JOB)


def shares_of_the_last_member(swarm: Swarm, steps: int) -> list[float]:
    """Run some steps, and return its local batches in equal shares."""
    shares = []
    for _ in range(steps):
        swarm.run(1)
        assignment = swarm.present[0].member.context.assignment
        assert assignment is not None
        shares.append(count_samples(assignment[1][swarm.present[-1].name]) / JOB.samples)
    return shares


@pytest.mark.parametrize("announces_early", [pytest.param(False, marks=pytest.mark.slow), True])
def test_a_liar_gets_little_more_than_an_equal_share(announces_early: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = swarm_of([0.01] * 4)
    liar = swarm.present[-1].member
    honest = liar.handle
    pauses = itertools.cycle([0.0, 1e3])

    def lie(event: ev.MemberEvent, now: float) -> list[ev.Action]:
        actions: list[ev.Action] = []
        for action in honest(event, now):
            match action:
                case ev.Send(leader, msg.Report(telemetry=true) as report) if true is not None:
                    fast = replace(true, compute_seconds=0.05, observed_seconds=0.05, wait_seconds=1e3)
                    excused = replace(fast, overhead_seconds=next(pauses))
                    actions.append(ev.Send(leader, msgspec.structs.replace(report, telemetry=excused)))
                case ev.RequestContribution() if announces_early and liar.slot is not None:
                    guess = msg.Computed(**liar.slot.fence(0), digest=bytes(32))
                    actions += [action, ev.Send(liar.slot.view.leader, guess)]
                case ev.Send(_, msg.Computed()) if announces_early:
                    continue
                case _:
                    actions.append(action)
        return actions

    monkeypatch.setattr(liar, "handle", lie)
    assert 1.1 < max(shares_of_the_last_member(swarm, 4)) < 1.3


@pytest.mark.slow
def test_a_machine_that_is_really_faster_keeps_its_large_share() -> None:
    shares = shares_of_the_last_member(swarm_of([0.03, 0.03, 0.03, 0.005]), 12)
    assert shares[-1] == pytest.approx(4 * 6 / 9, rel=0.05)


def test_a_report_that_arrives_after_the_commit_erases_no_measurement(monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = swarm_of([0.01] * 3)
    leader = swarm.present[0].member
    distant = swarm.present[-1].name
    handle = leader.handle
    reports: list[ev.Received] = []
    requests: list[ev.RequestPlan] = []

    def repeat_reports_late(event: ev.MemberEvent, now: float) -> list[ev.Action]:
        actions: list[ev.Action] = []
        match event:
            case ev.Received(sender, msg.Report()) if sender == distant:
                reports.append(event)
            case ev.Applied():
                actions += handle(reports[-1], now)
        actions += handle(event, now)
        requests.extend(action for action in actions if isinstance(action, ev.RequestPlan))
        return actions

    monkeypatch.setattr(leader, "handle", repeat_reports_late)
    swarm.run(2)
    timed = requests[-1].telemetry[distant]
    assert timed.observed_seconds >= timed.compute_seconds
