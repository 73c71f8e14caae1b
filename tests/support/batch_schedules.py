"""Random jobs with restarts, pauses and the recorded noise of real trainers, planned as a swarm's leaders would."""

from dataclasses import dataclass

import numpy as np

from harness.virtual_cluster import recorded_noise
from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch

COMPUTE, OVERHEAD, SEND = range(3)


@dataclass(frozen=True)
class Schedule:
    """A job in which a machine of speed 1 computes an equal share in one second.

    Attributes:
        total: Global batch size.
        speeds: Each machine's relative speed.
        unreported: The part of that second that does not depend on the batch size, yet is reported as compute time.
        overhead: Seconds reported as overhead.
        send: Seconds to send a contribution.
        online: Whether a machine is a member, with shape (steps, machines).
        noise: Factors on the compute time and the overhead, with shape (2, steps, machines).
        delays: Seconds added to the compute time, the overhead and the send time, with shape (3, steps, machines).
    """

    total: int
    speeds: FloatArray
    unreported: float
    overhead: float
    send: float
    online: BoolArray
    noise: FloatArray
    delays: FloatArray


def replayed_noise(recording: int, start: int, steps: int, machines: int) -> FloatArray:
    """Return a recording from step `start` on. Each further group of machines replays it from another step."""
    noise = recorded_noise()[:, recording]
    _, trainers, length = noise.shape
    group, trainer = np.divmod(np.arange(machines), trainers)
    return noise[:, trainer, (start + np.arange(steps)[:, None] + 11 * group) % length]


def random_schedule(seed: int) -> Schedule:
    """Return a job of equal machines, of which some are restarted and some are paused."""
    rng = np.random.default_rng(seed)
    machines = int(rng.choice([2, 2, 2, 3, 4, 5, 8]))
    steps = int(rng.choice([50, 50, 80]))
    online = np.ones((steps, machines), dtype=bool)
    delays = np.zeros((3, steps, machines))
    for machine in rng.permutation(machines)[: rng.integers(1, 4)]:
        killed = int(rng.integers(1, steps - 12))
        back = killed + int(rng.integers(1, 11))
        if online[killed - 1 : back + 1].sum(axis=1).min() < 2:
            continue
        online[killed:back, machine] = False
        # The others wait for it to answer, and later serve it the state. Its own first step is cold.
        others = np.arange(machines) != machine
        delays[SEND, killed, others] += rng.uniform(0, 10)
        delays[rng.integers(3), back : back + rng.integers(1, 4), rng.choice(np.flatnonzero(others))] += rng.uniform(
            0, 5
        )
        delays[COMPUTE, back, machine] += rng.uniform(0, 2)
    for _ in range(rng.integers(4)):
        paused = rng.integers(steps)
        delays[rng.integers(3), paused : paused + rng.integers(1, 4), rng.integers(machines)] += rng.uniform(1, 30)
    return Schedule(
        total=int(rng.choice([16, 32, 32, 50, 128, 512])),
        speeds=np.ones(machines),
        unreported=float(rng.choice([0.0, 0.3, 0.6, 0.9])),
        overhead=float(rng.choice([0.02, 0.2, 1.0])),
        send=float(rng.choice([0.01, 0.1, 2.0])),
        online=online,
        noise=replayed_noise(int(rng.integers(4)), int(rng.integers(48)), steps, machines),
        delays=delays,
    )


def run(schedule: Schedule, policy: str = "rl") -> tuple[IntArray, float]:
    """Return the local batch sizes (steps, machines) and the job's seconds.

    The longest-serving member leads, and a new leader knows nothing about earlier steps.
    """
    steps, machines = schedule.online.shape
    sizes = np.zeros((steps, machines), dtype=np.int64)
    members: list[int] = []
    reports: dict[str, Telemetry] = {}
    waited, sent = np.zeros(machines), np.zeros(machines)
    planner, seconds = BatchPlanner(policy), 0.0
    for step, online in enumerate(schedule.online):
        if members and not online[members[0]]:
            planner, reports = BatchPlanner(policy), {}
        members = [machine for machine in members if online[machine]]
        members += [machine for machine in range(machines) if online[machine] and machine not in members]
        plan = planner.plan(GlobalBatch(schedule.total), [str(machine) for machine in members], reports)
        sizes[step, members] = list(plan.values())

        batch, delays = sizes[step], schedule.delays[:, step]
        work = schedule.unreported + (1 - schedule.unreported) * batch * machines / schedule.total
        compute = np.where(batch > 0, work / schedule.speeds * schedule.noise[COMPUTE, step] + delays[COMPUTE], 0.0)
        overhead = schedule.overhead * schedule.noise[OVERHEAD, step] + delays[OVERHEAD]
        send = schedule.send + delays[SEND]
        observed = compute + overhead
        reports = {
            str(each): Telemetry(
                int(batch[each]), compute[each], waited[each], overhead[each], sent[each], observed[each]
            )
            for each in members
        }
        duration = float((compute + overhead + send)[online].max())
        seconds += duration
        waited = np.where(online, duration - compute - overhead, 0.0)
        sent = np.where(batch > 0, send, 0.0)
    return sizes, seconds


def pay_spread(schedule: Schedule, sizes: IntArray) -> float:
    """Return the highest pay over the lowest, minus one, each relative to equal shares of the machine's own steps."""
    equal_shares = schedule.online * schedule.total / schedule.online.sum(axis=1, keepdims=True)
    pay = sizes.sum(axis=0) / equal_shares.sum(axis=0)
    return float(pay.max() / pay.min() - 1)
