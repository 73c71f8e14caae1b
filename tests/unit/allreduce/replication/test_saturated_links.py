"""Newcomers get into a swarm whose steps already fill its uplinks, and cannot hold it up for long."""

import pytest

from harness.devices import MEGABIT, Device
from harness.virtual_swarm import Job, Machine, Swarm
from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core.flow_control import BUDGET_VECTORS
from hydra_node.allreduce.options import HOME_LINK_SPEED

HOME = Device(100 * MEGABIT, 20 * MEGABIT, 0.03, 0, 0.05)
JOB = Job(parameters=1_000_000, samples=24)  # 1.2 s to compute, and 1.6 s to send


class Watched(Swarm):
    """Notes the step in progress when each machine gets its last snapshot, and its first paid step."""

    def __init__(self, members: int, job: Job) -> None:
        self.downloaded: dict[str, int] = {}
        self.worked: dict[str, int] = {}
        super().__init__([HOME] * members, job)

    def _work(self, machine: Machine, action: ev.Action) -> None:
        if isinstance(action, ev.Restore):
            self.downloaded[machine.name] = len(self.steps)
        if isinstance(action, ev.Apply):
            record = action.committed.record
            for name, samples in zip(record.contributors, record.samples, strict=True):
                if samples:
                    self.worked.setdefault(name, record.step)
        super()._work(machine, action)


@pytest.mark.parametrize("members", [1, 2, 6])
def test_four_newcomers_work_within_five_steps_of_their_download(members: int) -> None:
    swarm = Watched(members, Job(parameters=1_000_000, samples=48 // members))
    swarm.run(3)
    for _ in range(4):
        swarm.join(HOME)
    while len(swarm.worked) < members + 4 and len(swarm.steps) < 25:
        swarm.run(1)

    assert len(swarm.worked) == members + 4
    assert len(swarm.downloaded) == 4
    assert all(swarm.worked[name] - step < 5 for name, step in swarm.downloaded.items())


@pytest.mark.slow
def test_a_newcomer_that_never_catches_up_costs_about_a_tenth_of_the_time() -> None:
    undisturbed = Swarm([HOME] * 2, JOB)
    undisturbed.run(250)
    swarm = Swarm([HOME] * 2, JOB)
    leader = swarm.present[0].member

    def claim_to_be_behind() -> None:
        for name in ("one", "two", f"new at {swarm.now}"):
            leader.context.flow_control.observe(name, height=0, asks_to_pause=True, now=swarm.now)
        swarm.at(0.5, claim_to_be_behind)

    swarm.at(5.0, claim_to_be_behind)
    swarm.run(250)

    assert undisturbed.now < swarm.now < 1.1 * undisturbed.now + BUDGET_VECTORS * JOB.size / HOME_LINK_SPEED
