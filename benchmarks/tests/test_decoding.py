"""The cases of the decoding benchmark reach their decoders, and its meter sees every kind of stall and nothing else."""

import asyncio
import re
import time

import pytest

from benchmarks import decoding
from benchmarks.support.decoding_cost import TICK_SECONDS, Meter

WORK_SECONDS = 0.15


@pytest.mark.slow
@pytest.mark.parametrize("name", decoding.CASES)
def test_each_case_is_accepted_or_refused_as_it_expects(name: str) -> None:
    # A case asserts its own outcomes, which change when a limit of the product moves. Its times are not judged here.
    assert decoding.measure(name, decoding.CASES[name], repeats=1)


def compute(seconds: float) -> None:
    until = time.thread_time() + seconds
    while time.thread_time() < until:
        pass


async def test_work_in_the_loop_is_a_stall_and_is_divided_by_the_size() -> None:
    meter = Meter()
    async with meter.measure(500_000):
        compute(WORK_SECONDS)
    assert meter.longest_stall_seconds > 0.8 * WORK_SECONDS
    assert meter.cpu_seconds_per_megabyte >= 2 * WORK_SECONDS


async def test_a_thread_that_keeps_the_interpreters_lock_stalls_the_loop() -> None:
    meter = Meter()
    async with meter.measure(1_000_000):
        await asyncio.to_thread(re.fullmatch, "(a+)+b", "a" * 22)
    assert meter.longest_stall_seconds > 0.5 * meter.cpu_seconds_per_megabyte


async def test_time_in_which_the_process_does_not_run_is_no_stall() -> None:
    meter = Meter()
    async with meter.measure(1_000_000):
        time.sleep(WORK_SECONDS)  # noqa: ASYNC251  stands for a machine that runs other programs
    assert meter.longest_stall_seconds < WORK_SECONDS / 2


async def test_work_after_a_measurement_is_no_stall() -> None:
    meter = Meter()
    async with meter.measure(1_000_000):
        pass
    compute(WORK_SECONDS)
    await asyncio.sleep(2 * TICK_SECONDS)
    assert meter.longest_stall_seconds < WORK_SECONDS / 2
