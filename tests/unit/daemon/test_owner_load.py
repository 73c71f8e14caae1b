"""A trainer leaves for its owner's lasting work, and for nothing else."""

import os
import subprocess
from itertools import groupby

import psutil
import pytest

from hydra_node.daemon.owner_load import LoadMeter, LoadSample, OwnerDemand
from hydra_node.system.processes import python_command, spawn

BUSY, QUIET, SWAPPING = LoadSample(1, 0.9, 0.5), LoadSample(1, 0.1, 0.5), LoadSample(1, 0.1, 0.01)


@pytest.mark.parametrize(
    ("loads", "pauses"),
    [
        pytest.param(([BUSY] * 10 + [QUIET] * 20) * 20, [], id="browsing"),
        pytest.param([BUSY] * 100 + [QUIET] * 100, [100 - 15 + 60], id="a build"),
        pytest.param(([BUSY] * 60 + [QUIET] * 40) * 5, [500 - 14], id="a game with lulls"),
        pytest.param([BUSY] * 15 + ([QUIET] * 40 + [BUSY]) * 5, [62], id="blips afterward"),
        pytest.param([SWAPPING] + [QUIET] * 700, [600], id="memory that the pause frees"),
    ],
)
def test_seconds_of_each_pause(loads: list[LoadSample], pauses: list[int]) -> None:
    demand = OwnerDemand()
    reasons = [demand.observe(load, 0.25) for load in loads]
    assert [len(list(seconds)) for reason, seconds in groupby(reasons) if reason] == pauses


SPIN = """
import sys, time
from hydra_node.system import priority
if "low" in sys.argv:
    priority.lower()
print(flush=True)
sys.stdin.readline()
end = time.process_time() + 1
while time.process_time() < end:
    sum(range(10_000))
print(flush=True)
sys.stdin.read()
"""


def total_cpu_seconds() -> float:
    times = psutil.cpu_times()
    return times.user + times.system + getattr(times, "nice", 0)


@pytest.mark.slow
@pytest.mark.skipif("WINEPREFIX" in os.environ, reason="Wine reports the caller's CPU time for every process")
@pytest.mark.parametrize(("argument", "counts"), [("game", True), ("low", False), ("/bin/hydra-validator", False)])
def test_only_the_owners_programs_count(argument: str, counts: bool) -> None:
    meter = LoadMeter()
    with spawn(python_command("-c", SPIN, argument), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as program:
        program.stdout.readline()
        meter.measure()
        before = total_cpu_seconds()
        program.stdin.write(b"\n")
        program.stdin.flush()
        program.stdout.readline()
        load = meter.measure()
        total = total_cpu_seconds() - before
    counted = load.processor * load.seconds * psutil.cpu_count()
    # Whatever else runs on this machine can only add to either side.
    assert (counted if counts else total - counted) > 0.7
