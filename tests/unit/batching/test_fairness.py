"""Pay under the recorded noise of real processes, outliers and false reports."""

import itertools
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial

import numpy as np
import pytest

from harness.virtual_cluster import recorded_noise
from hydra_node.batching.arrays import FloatArray, IntArray
from hydra_node.batching.planner import BatchPlanner
from hydra_node.batching.telemetry import Telemetry
from hydra_node.batching.water_filling import GlobalBatch

STEPS = 20
SHARE = 64
RECORDINGS = range(recorded_noise().shape[1])
CALM, NOISY = 0, (2, 3)
EXCUSES = ("overhead_seconds", "send_seconds", "compute_seconds")

Lie = Callable[[Telemetry], Telemetry]


@dataclass(frozen=True)
class Machine:
    """Times in seconds. `unreported` does not depend on the batch size but is reported as compute time."""

    per_sample: float = 1 / SHARE
    overhead: float = 0.1
    send: float = 0.1
    unreported: float = 0.0
    outlier: tuple[str, int] | None = None  # the time that is ten seconds longer in one step, and that step
    lie: Lie = lambda report: report


def job(
    machines: Sequence[Machine], recording: int = CALM, *, start: int = 0, policy: str = "rl", steps: int = STEPS
) -> tuple[IntArray, FloatArray]:
    """Replay a recording; return the local batch sizes (steps, machines) and the step times."""
    planner, names = BatchPlanner(policy), [str(index) for index in range(len(machines))]
    reports: dict[str, Telemetry] = {}
    waited = sent = np.zeros(len(machines))
    sizes, seconds = [], []
    for step in range(steps):
        batch = np.array(list(planner.plan(GlobalBatch(SHARE * len(machines)), names, reports).values()))
        noise = recorded_noise()[:, recording, :, (start + step) % recorded_noise().shape[-1]]
        compute, overhead, send = np.array(
            [
                [
                    (machine.unreported + machine.per_sample * size) * slower * (size > 0)
                    + 10 * (machine.outlier == ("compute", step)),
                    machine.overhead * delayed + 10 * (machine.outlier == ("overhead", step)),
                    machine.send + 10 * (machine.outlier == ("send", step)),
                ]
                for machine, size, slower, delayed in zip(machines, batch, noise[0], noise[1], strict=False)
            ]
        ).T
        for index, machine in enumerate(machines):
            report = Telemetry(int(batch[index]), compute[index], waited[index], overhead[index], sent[index])
            reports[names[index]] = replace(machine.lie(report), observed_seconds=compute[index] + overhead[index])
        sizes.append(batch)
        seconds.append((compute + overhead + send).max() + 0.05 + 10 * (machines[0].outlier == ("network", step)))
        waited, sent = seconds[-1] - compute - overhead, send
    return np.array(sizes), np.array(seconds)


def spread(sizes: IntArray) -> float:
    pay = sizes.sum(axis=0)
    return float(pay.max() / pay.min() - 1)


@pytest.mark.slow
@pytest.mark.parametrize("recording", RECORDINGS)
@pytest.mark.parametrize("count", [2, 4])
@pytest.mark.parametrize(
    "machine", [Machine(), Machine(unreported=1.0), Machine(send=5.0)], ids=["compute", "unreported", "slow links"]
)
def test_identical_machines_are_paid_within_ten_percent(machine: Machine, count: int, recording: int) -> None:
    for start in (0, 16, 32):
        sizes, _ = job([machine] * count, recording, start=start)
        assert spread(sizes) <= 0.1
        assert sizes.min() > 0


@pytest.mark.parametrize("recording", NOISY)
@pytest.mark.parametrize("count", [2, 4])
def test_scheduling_delays_do_not_starve_a_machine_with_a_small_batch(count: int, recording: int) -> None:
    for start in (0, 16, 32):
        sizes, _ = job([Machine(0.1 / SHARE, unreported=0.9)] * count, recording, start=start)
        assert spread(sizes) <= 0.1


@pytest.mark.parametrize("recording", NOISY)
def test_sharing_a_core_in_steps_of_milliseconds_costs_no_pay(recording: int) -> None:
    free, crowded = (Machine(seconds / SHARE, overhead=0.002, send=0.002) for seconds in (0.01, 0.02))
    assert spread(job([free, crowded, crowded, crowded], recording)[0]) <= 0.1


@pytest.mark.parametrize("recording", RECORDINGS)
def test_identical_machines_among_others_are_paid_within_ten_percent(recording: int) -> None:
    sizes, _ = job([Machine(), Machine(), Machine(0.25 / SHARE), Machine(3 / SHARE)], recording)
    assert spread(sizes[:, :2]) <= 0.1


@pytest.mark.slow
@pytest.mark.parametrize("step", [0, 1, 2, 7])
@pytest.mark.parametrize("time", ["compute", "overhead", "send", "network"])
@pytest.mark.parametrize("speeds", [(1, 1), (1, 1, 1, 1), (1, 2, 4, 8), (8, 4, 2, 1)], ids=str)
def test_one_outlier_costs_at_most_the_stated_pay(speeds: tuple[int, ...], time: str, step: int) -> None:
    machines = [Machine(float(np.mean(speeds)) / speed / SHARE) for speed in speeds]
    usual = job(machines)[0][:, 0]
    sizes = job([replace(machines[0], outlier=(time, step)), *machines[1:]])[0][:, 0]
    lost_steps = (usual.sum() - sizes.sum()) / usual.mean()
    # docs/explanation/batching.md states both limits.
    pauses_the_fastest = speeds == (8, 4, 2, 1) and time == "compute"
    assert lost_steps < (1.2 if pauses_the_fastest else 1)


@pytest.mark.parametrize("recording", RECORDINGS)
def test_unequal_machines_finish_much_sooner_than_with_equal_shares(recording: int) -> None:
    machines = [Machine(4 / speed / SHARE) for speed in (1, 2, 4, 8)]
    sizes, seconds = job(machines, recording)
    assert job(machines, recording, policy="equal")[1].sum() >= 1.5 * seconds.sum()
    assert sizes[1, 3] > 4 * sizes[1, 0] > 0, "the second step does not follow the speeds"


@pytest.mark.parametrize("slowdown", [2, 3, 4])
def test_two_unequal_machines_find_the_best_split(slowdown: int) -> None:
    sizes, _ = job([Machine(), Machine(slowdown / SHARE)], steps=40)
    best = 2 * SHARE / (1 + slowdown)
    assert sizes[20:, 1].mean() == pytest.approx(best, rel=0.1)


def test_tolerances_do_not_add_up_in_a_large_swarm() -> None:
    costs = {str(index): 0.001 * 1.08**index for index in range(27)}
    planner = BatchPlanner("rl")
    reports: dict[str, Telemetry] = {}
    for _ in range(40):
        sizes = planner.plan(GlobalBatch(27_000), list(costs), reports)
        seconds = {name: size * costs[name] for name, size in sizes.items()}
        slowest = max(seconds.values())
        reports = {name: Telemetry(sizes[name], own, slowest - own) for name, own in seconds.items()}
    assert np.mean(list(seconds.values())) > 0.9 * slowest


def test_a_slow_uplink_gets_fewer_samples_once_it_is_measured() -> None:
    machines = [Machine(), Machine(), Machine(), Machine(send=0.9)]
    sizes, seconds = job(machines)
    assert (sizes[3:, 3] < 0.6 * SHARE).all()
    assert job(machines, policy="equal")[1].sum() >= 1.2 * seconds.sum()


def claims_speed(report: Telemetry) -> Telemetry:
    return replace(report, compute_seconds=report.compute_seconds / 50)


def claims_speed_and_wait(report: Telemetry) -> Telemetry:
    return replace(claims_speed(report), wait_seconds=1e3)


def claims_link(report: Telemetry) -> Telemetry:
    return replace(report, send_seconds=1e-6)


def inflates_wait(report: Telemetry) -> Telemetry:
    return replace(report, wait_seconds=1e3)


def excuses_its_delays(excuse: str, period: int) -> Lie:
    steps = itertools.count(1)

    def lie(report: Telemetry) -> Telemetry:
        fast = claims_link(claims_speed_and_wait(replace(report, overhead_seconds=0.0)))
        return fast if next(steps) % period else replace(fast, **{excuse: 1000})

    return lie


def keeps_a_false_upload_time() -> Lie:
    """In the first step nobody has uploaded yet, so no median corrects a claim. Afterward, zero means no news."""
    uploads = itertools.chain([1e-3], itertools.repeat(0.0))
    return lambda report: replace(claims_speed_and_wait(report), send_seconds=next(uploads))


def makes_all_uploads_look_slow() -> Lie:
    excused = excuses_its_delays("overhead_seconds", 2)
    return lambda report: replace(excused(report), send_seconds=1000)


@pytest.mark.slow
@pytest.mark.parametrize(("honest", "liars"), [(1, 1), (3, 1), (2, 2)])
@pytest.mark.parametrize("lie", [claims_speed, claims_speed_and_wait, claims_link, inflates_wait])
def test_false_reports_do_not_starve_honest_machines(lie: Lie, honest: int, liars: int) -> None:
    machine = Machine(send=2.0 if lie is claims_link else 0.1)
    sizes, _ = job([machine] * honest + [replace(machine, lie=lie)] * liars, steps=60)
    assert sizes[:, :honest].mean(axis=0).min() >= 0.5 * SHARE


@pytest.mark.slow
@pytest.mark.parametrize("policy", ["waterfill", "rl"])
@pytest.mark.parametrize("excuse", EXCUSES)
@pytest.mark.parametrize("period", [2, 5])
def test_a_liar_who_excuses_its_delays_does_not_starve_honest_machines(policy: str, excuse: str, period: int) -> None:
    sizes, _ = job([Machine()] * 3 + [Machine(lie=excuses_its_delays(excuse, period))], policy=policy, steps=100)
    assert sizes[:, :3].mean(axis=0).min() >= 0.75 * SHARE


@pytest.mark.slow
@pytest.mark.parametrize("excuse", ["overhead_seconds", "compute_seconds"])
def test_an_accomplice_who_excuses_the_delays_gains_the_pair_nothing(excuse: str) -> None:
    accomplice = Machine(lie=lambda report: replace(report, **{excuse: 1000}))
    sizes, _ = job([Machine(), Machine(), Machine(lie=claims_speed_and_wait), accomplice], steps=60)
    assert sizes[:, :2].mean(axis=0).min() >= SHARE


@pytest.mark.slow
@pytest.mark.parametrize(
    ("machine", "slowdown", "honest", "liars", "stated_percent"),
    [
        (Machine(), 1, 3, 1, 34),
        (Machine(), 1, 2, 2, 69),
        (Machine(), 1, 1, 3, 100),
        (Machine(), 1, 1, 1, 61),
        (Machine(send=10.0), 1, 3, 1, 34),
        (Machine(), 4, 3, 1, 25),
    ],
)
def test_the_best_lie_wins_the_share_that_the_threat_model_states(
    machine: Machine, slowdown: int, honest: int, liars: int, stated_percent: int
) -> None:
    lies: list[Callable[[], Lie]] = [
        lambda: claims_speed,
        lambda: claims_speed_and_wait,
        lambda: claims_link,
        keeps_a_false_upload_time,
        makes_all_uploads_look_slow,
        *(partial(excuses_its_delays, excuse, 5) for excuse in EXCUSES),
    ]
    shares = []
    for make_lie in lies:
        cheats = [replace(machine, per_sample=slowdown * machine.per_sample, lie=make_lie()) for _ in range(liars)]
        sizes, _ = job([machine] * honest + cheats, steps=200)
        settled = sizes[100:]  # some lies gain a little in every step
        shares.append(settled[:, honest:].sum() / settled.sum())
    assert 100 * max(shares) == pytest.approx(stated_percent, abs=1)
