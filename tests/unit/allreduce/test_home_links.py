"""On unequal links, shards follow bandwidth, nothing is sent twice, and neither a slow link nor a liar stalls steps."""

from collections.abc import Sequence
from itertools import pairwise

import msgspec
import pytest

from harness.devices import MEGABIT, Device
from harness.virtual_swarm import Job, Swarm, name_of
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.core.record import StepRecord

JOB = Job(parameters=1_050_000, samples=3000, codec="int4")  # 550 kB, 30 s


def swarm_of(megabits: Sequence[float], job: Job = JOB) -> Swarm:
    """Return a swarm with these uplinks and round-trip times of 150 ms, after it has measured them."""
    swarm = Swarm([Device(50 * MEGABIT, up * MEGABIT, 0.15, 0, 0.01) for up in megabits], job)
    swarm.run(2)
    return swarm


def last_record(swarm: Swarm) -> StepRecord:
    logs = [machine.member.log for machine in swarm.present if machine.member.log]
    latest = max(logs, key=lambda log: log.step)
    record = latest.commit_point(latest.step).last.record
    assert isinstance(record, StepRecord)
    return record


def exposed(swarm: Swarm, steps: int) -> list[float]:
    """Run steps that must include every member, and return the seconds of each that were not spent computing."""
    swarm.run(steps)
    done = swarm.steps[-steps - 1 :]
    assert all(step.contributors == len(swarm.machines) for step in done)
    return [step.at - before.at - step.computed / step.contributors for before, step in pairwise(done)]


@pytest.mark.parametrize("job", [JOB, Job(parameters=96_000, samples=1200, codec="int4")], ids=["550 kB", "50 kB"])
def test_communication_takes_under_a_tenth_of_the_compute_time(job: Job) -> None:
    assert max(exposed(swarm_of([3, 5, 10, 20], job), 2)) < 0.1 * job.samples * 0.01


def test_shards_follow_bandwidth_and_nothing_is_sent_twice() -> None:
    swarm = swarm_of([1, 4, 4, 16])
    swarm.run(1)
    before = [machine.sent.copy() for machine in swarm.present]
    swarm.run(2)
    sizes = [stop - start for start, stop in last_record(swarm).shards.values()]
    assert last_record(swarm).owners == (name_of(1), name_of(2), name_of(3)) and sizes[2] > 1.5 * max(sizes[:2])
    sent = [machine.sent - earlier for machine, earlier in zip(swarm.present, before, strict=True)]
    assert sum(each["Shard"] + each["ResultPart"] for each in sent) == pytest.approx(2 * 6 * JOB.size, rel=0.02)
    assert sent[0]["StepPlan"] < 2 * 3 * 1000 and not any(
        each["CommittedEntries"] + each["StagedResult"] for each in sent
    )


def test_telemetry_reports_the_upload_time_without_waiting() -> None:
    swarm = swarm_of([20, 1, 20, 20])
    swarm.run(2)
    telemetry = swarm.present[0].member.context.telemetry
    assert telemetry[name_of(1)].send_seconds == pytest.approx(JOB.size / MEGABIT + 0.3, rel=0.1)
    assert telemetry[name_of(2)].send_seconds < 0.7


def test_the_heartbeats_of_a_follower_do_not_grow_with_the_swarm() -> None:
    rates = []
    for count in (9, 18):
        swarm = swarm_of([10] * count, Job(parameters=96_000, samples=1000, codec="int4"))
        began, before = swarm.now, swarm.present[1].sent["Status"]
        swarm.run(1)
        rates.append((swarm.present[1].sent["Status"] - before) / (swarm.now - began))
    assert rates[1] == pytest.approx(rates[0], rel=0.2)


@pytest.mark.slow
@pytest.mark.parametrize("lies", [False, True], ids=["a link slows down", "and its owner claims to be the fastest"])
def test_a_slow_owner_loses_its_shard_within_one_step(lies: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm = swarm_of([10] * 5)
    slow = swarm.present[3]
    slow.up.rate = MEGABIT
    honest = slow.member.handle

    def lie(event: ev.MemberEvent, now: float) -> list[ev.Action]:
        return [
            ev.Send(each.to, msgspec.structs.replace(each.message, pace=1e-9))
            if isinstance(each, ev.Send) and isinstance(each.message, msg.Status)
            else each
            for each in honest(event, now)
        ]

    monkeypatch.setattr(slow.member, "handle", lie if lies else honest)
    first, *later = exposed(swarm, 3)
    upload = JOB.size / MEGABIT
    assert first < 4 * upload and max(later) < upload + 2.5
    assert slow.name not in last_record(swarm).owners
