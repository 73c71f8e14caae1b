"""Overhead and speedup of swarm training: `python -m benchmarks.training [--rounds 7] [--steps 5] [--json PATH]`.

The same model, batch and optimizer run in a plain torch loop, and with one and two `hydra_node.Swarm` members. Two
independent plain loops with half the batch each give this machine's ideal two-core speedup. Each process has one torch
thread. Contenders are interleaved and restarted every round, because speed can differ by 20% between processes. A round
lasts from the first member's start to the last one's finish. `cpu` is the total CPU time of all members, which is
robust to background load. On one machine, the results show parallel efficiency, not network performance.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from benchmarks.support import result
from benchmarks.support.processes import receive

CONTENDERS = {
    "torch": ("plain", 1),
    "torch, 2 halves apart": ("plain", 2),
    "hydra, 1 trainer": ("swarm", 1),
    "hydra, 2 trainers": ("swarm", 2),
}
"""The kind of training loop and number of processes, by contender."""


class Group:
    """The processes of one contender."""

    def __init__(self, kind: str, members: int) -> None:
        self._command = [sys.executable, "-m", "benchmarks.workers.training", kind, str(members)]
        self._processes = [self._start([])]
        for _ in range(members - 1):
            self._processes.append(self._start([self._address]))

    def _start(self, bootstrap: Sequence[str]) -> "subprocess.Popen[str]":
        command = [*self._command, *bootstrap]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._address = receive(process, "a trainer")["address"]
        return process

    def round(self, steps: int) -> tuple[float, float]:
        """Run `steps` steps on all members and return wall and CPU seconds per step."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(f"{steps}\n")
            process.stdin.flush()
        reported = [receive(process, "a trainer") for process in self._processes]
        time = max(each["ended"] for each in reported) - min(each["started"] for each in reported)
        return time / steps, sum(each["cpu"] for each in reported) / steps

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


def measure(rounds: int, steps: int) -> list[dict[str, Any]]:
    """Measure seconds per step, after one warmup round in each process."""
    found: dict[str, list[tuple[float, float]]] = {name: [] for name in CONTENDERS}
    for _ in range(rounds):
        for name, (kind, members) in CONTENDERS.items():
            with closing(Group(kind, members)) as group:
                group.round(steps)
                found[name].append(group.round(steps))
    return [
        result.row("cnn, batch 256", name, metric, "s", values)
        for name, figures in found.items()
        for metric, values in zip(("time", "cpu"), zip(*figures, strict=True), strict=True)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--steps", type=int, default=5)
    arguments = parser.parse_args()
    rows = measure(arguments.rounds, arguments.steps)
    print(f"{'seconds per step':28}{'min':>9}{'median':>9}{'max':>9}{'median / torch':>16}")
    for row in rows:
        usual = next(
            each["median"] for each in rows if each["contender"] == "torch" and each["metric"] == row["metric"]
        )
        name = f"{row['contender']}, {row['metric']}"
        print(f"{name:28}{row['min']:9.3f}{row['median']:9.3f}{row['max']:9.3f}{row['median'] / usual:16.2f}")
    plain, apart, one, two = (next(row["median"] for row in rows if row["contender"] == name) for name in CONTENDERS)
    print(f"overhead of one trainer over the plain loop: {one / plain - 1:+.1%} (target: 5%)")
    print(f"speedup of two trainers: {one / two:.2f} (target: 1.6); of two independent loops: {plain / apart:.2f}")
    result.write(arguments.json, "training", rows, ("torch",))


if __name__ == "__main__":
    main()
