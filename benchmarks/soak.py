"""Soak test: detect resource leaks in a long-running swarm.

    python -m benchmarks.soak [--minutes 60] [--members 3] [--json PATH]

Members train an 18-parameter model back to back, so the protocol dominates. Memory, open files, threads and asyncio
tasks are sampled every 100 steps. The first fifth is discarded while buffers and caches fill, and memory `growth` is
the Theil-Sen slope of the rest. An on-chain trainer's journal and posts, which grow on disk by design, are not covered.
"""

import argparse
import contextlib
import itertools
import json
import statistics
import subprocess
import sys
import threading
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from benchmarks.support import result
from benchmarks.support.processes import receive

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
    def start(cls, bootstrap: list[str]) -> tuple["Member", str]:
        """Start a member and return it with its address."""
        command = [sys.executable, "-m", "benchmarks.workers.soak", *bootstrap]
        member = cls(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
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
            raise SystemExit("a member exited unexpectedly")
    finally:
        for member in running:
            member.process.kill()
            member.process.wait()
    return running


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--members", type=int, default=3)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    members = soak(options.members, 60 * options.minutes)
    if any(len(member.seen) < 10 for member in members):
        raise SystemExit("too few steps to estimate growth; increase --minutes")
    steps = min(member.seen[-1]["step"] for member in members)
    print(f"{steps:,} steps in {options.minutes:g} minutes; growth across members (min, median, max)")
    growths = [member.growth() for member in members]
    rows, kept = [], True
    for name, target in TARGETS.items():
        unit = "bytes a step" if name == "memory" else "more at the end"
        row = result.row(f"{steps:,} steps", "hydra", f"{name} growth", unit, [growth[name] for growth in growths])
        rows.append(row)
        kept &= row["max"] <= target
        figures = "".join(f"{row[key]:9.1f}" for key in ("min", "median", "max"))
        print(f"{name:8}{figures}  {unit}, at most {target:g}: {'met' if row['max'] <= target else 'MISSED'}")
    result.write(options.json, "soak", rows, ("torch",))
    return 0 if kept else 1


if __name__ == "__main__":
    sys.exit(main())
