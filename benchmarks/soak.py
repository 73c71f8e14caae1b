"""Does a member of a swarm hold more and more, the longer it trains?

    python -m benchmarks.soak [--minutes 60] [--members 3] [--json PATH]

Members train a model of 18 numbers without pause, so that all they do is agree. Every 100 steps each tells how much
memory, how many open files, threads and asyncio tasks it has. The first fifth of the time is left out: until then
buffers and caches fill. `growth` is the slope of the line that fits the rest best (Theil and Sen). It shows nothing of
the journal and the posts of a trainer on a chain, which are kept on disk by design.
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

from benchmarks import result
from benchmarks.processes import hear

WARM_UP = 0.2
BARS = {"memory": 50.0, "files": 0.0, "threads": 0.0, "tasks": 0.0}
"""Bytes a step that memory may grow by, and how many more of the others there may be at the end."""
MOST_POINTS = 300


@dataclass
class Member:
    """A process, and what it held at which step."""

    process: subprocess.Popen[str]
    seen: list[dict[str, int]] = field(default_factory=list)

    @classmethod
    def start(cls, bootstrap: list[str]) -> tuple["Member", str]:
        """The member and its address."""
        command = [sys.executable, "-m", "benchmarks.soak_worker", *bootstrap]
        member = cls(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
        return member, hear(member.process, "a member")["address"]

    def watch(self) -> None:
        """Until it is killed."""
        assert self.process.stdout is not None
        process = psutil.Process(self.process.pid)
        for line in self.process.stdout:
            with process.oneshot():
                memory, files, threads = process.memory_full_info().uss, process.num_fds(), process.num_threads()
            self.seen.append({**json.loads(line), "memory": memory, "files": files, "threads": threads})

    def growth(self) -> dict[str, float]:
        """By step for memory; for the others the usual number in the last third less that in the first."""
        steady = self.seen[int(len(self.seen) * WARM_UP) :]
        third = max(1, len(steady) // 3)
        found = {
            name: statistics.median(each[name] for each in steady[-third:])
            - statistics.median(each[name] for each in steady[:third])
            for name in BARS
        }
        points = [(each["step"], each["memory"]) for each in steady[:: len(steady) // MOST_POINTS + 1]]
        return found | {"memory": slope(points)}


def slope(points: list[tuple[int, int]]) -> float:
    """The median of the slopes between all pairs of points: single jumps do not move it."""
    return statistics.median((b[1] - a[1]) / (b[0] - a[0]) for a, b in itertools.combinations(points, 2))


def soak(members: int, seconds: float) -> list[Member]:
    """Trains for so long, and returns what was seen."""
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
            raise SystemExit("a member ended early")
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
        raise SystemExit("too few steps to judge: take more minutes")
    steps = min(member.seen[-1]["step"] for member in members)
    print(f"{steps:,} steps in {options.minutes:g} minutes; growth of the member that grew least, in the middle, most")
    growths = [member.growth() for member in members]
    rows, kept = [], True
    for name, bar in BARS.items():
        unit = "bytes a step" if name == "memory" else "more at the end"
        row = result.row(f"{steps:,} steps", "hydra", f"{name} growth", unit, [growth[name] for growth in growths])
        rows.append(row)
        kept &= row["max"] <= bar
        figures = "".join(f"{row[key]:9.1f}" for key in ("min", "median", "max"))
        print(f"{name:8}{figures}  {unit}, at most {bar:g}: {'kept' if row['max'] <= bar else 'MISSED'}")
    result.write(options.json, "soak", rows, ("torch",))
    return 0 if kept else 1


if __name__ == "__main__":
    sys.exit(main())
