"""Contention for cores neither raises nor lowers the utilization that `benchmarks.home_links` reports."""

import pytest

from benchmarks.support.utilization import StepTime, Work, step_time, utilization
from hydra_node.compute.engine.workload import ComputeTiming

CPU, UPLOADS, CONSENSUS = (9.0, 7.0), (0.5, 3.0), 1.0


@pytest.mark.parametrize("descheduled", [(0.0, 0.0), (20.0, 0.0), (0.0, 20.0), (9.0, 7.0)])
def test_waiting_for_a_core_changes_nothing(descheduled: tuple[float, float]) -> None:
    step = [
        Work(ComputeTiming(0.0, cpu + wait, cpu), up) for cpu, wait, up in zip(CPU, descheduled, UPLOADS, strict=True)
    ]
    next_start = max(timing.ended + upload for timing, upload in step) + CONSENSUS
    times = step_time(step, [Work(ComputeTiming(next_start, 99.0, 1.0), 0.0)], trainers=2)
    assert times == StepTime(compute=8.0, imbalance=1.0, exposed=2.0)
    assert utilization([times]) == 8 / 11


def test_trainer_without_a_contribution_counts_as_idle() -> None:
    step, following = ([Work(ComputeTiming(start, start + 4.0, 4.0), 0.0)] for start in (0.0, 4.0))
    assert utilization([step_time(step, following, trainers=2)]) == 0.5
