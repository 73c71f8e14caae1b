"""A swarm that trains for HYDRA_MINUTES (default: an hour) leaks no resources.

Members train an 18-parameter model back to back, so the protocol dominates. Memory, open files, threads and asyncio
tasks are sampled every 100 steps. The first fifth is discarded while buffers and caches fill, and memory `growth` is
the Theil-Sen slope of the rest. An on-chain trainer's journal and posts, which grow on disk by design, are not covered.
"""

import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import threading
from dataclasses import dataclass, field

import psutil
import pytest

from harness.processes import receive
from tests.support.paths import ROOT

MINUTES = float(os.environ.get("HYDRA_MINUTES", "60"))
WARM_UP = 0.2
TARGETS = {"memory": 50.0, "files": 0.0, "threads": 0.0, "tasks": 0.0}
"""Allowed growth: bytes per step for memory, absolute counts for the others."""
MAX_POINTS = 300


@dataclass
class Member:
    """A member's process and its resource usage samples."""

    process: subprocess.Popen[str]
    seen: list[dict[str, int]] = field(default_factory=list)

    @classmethod
    def start(cls, bootstrap: list[str]) -> tuple[Member, str]:
        """Start a member and return it with its address."""
        command = [sys.executable, "-m", "tests.support.training.soak_member", *bootstrap]
        member = cls(subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE, text=True))
        return member, receive(member.process, "a member")["address"]

    def watch(self) -> None:
        """Sample resource usage until the process is killed."""
        assert self.process.stdout is not None
        process = psutil.Process(self.process.pid)
        for line in self.process.stdout:
            with process.oneshot():
                memory, files, threads = process.memory_full_info().uss, process.num_fds(), process.num_threads()
            self.seen.append({**json.loads(line), "memory": memory, "files": files, "threads": threads})

    def growth(self) -> dict[str, float]:
        """Return memory growth per step and, for other resources, the median of the last third minus the first's."""
        steady = self.seen[int(len(self.seen) * WARM_UP) :]
        third = max(1, len(steady) // 3)
        found = {
            name: statistics.median(each[name] for each in steady[-third:])
            - statistics.median(each[name] for each in steady[:third])
            for name in TARGETS
        }
        points = [(each["step"], each["memory"]) for each in steady[:: len(steady) // MAX_POINTS + 1]]
        return found | {"memory": slope(points)}


def slope(points: list[tuple[int, int]]) -> float:
    """Return the Theil-Sen slope (the median over all pairs), which is robust to isolated jumps."""
    return statistics.median((b[1] - a[1]) / (b[0] - a[0]) for a, b in itertools.combinations(points, 2))


def soak(members: int, seconds: float) -> list[Member]:
    """Train for `seconds` and return the members with their samples."""
    running: list[Member] = []
    bootstrap: list[str] = []
    try:
        for _ in range(members):
            member, address = Member.start(bootstrap)
            running.append(member)
            bootstrap = bootstrap or [address]
        watchers = [threading.Thread(target=member.watch, daemon=True) for member in running]
        for watcher in watchers:
            watcher.start()
        with contextlib.suppress(subprocess.TimeoutExpired):
            running[0].process.wait(seconds)
            pytest.fail("a member exited unexpectedly")
    finally:
        for member in running:
            member.process.kill()
            member.process.wait()
    return running


@pytest.mark.stress
@pytest.mark.timeout(60 * MINUTES + 600)
def test_a_long_run_leaks_nothing() -> None:
    for member in soak(members=3, seconds=60 * MINUTES):
        assert len(member.seen) >= 10, "too few steps to estimate growth; increase HYDRA_MINUTES"
        growth = member.growth()
        print(f"growth in {member.seen[-1]['step']:,} steps: {growth}")
        for resource, allowed in TARGETS.items():
            assert growth[resource] <= allowed, resource
