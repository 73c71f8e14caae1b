"""What training together costs and gains: `python -m benchmarks.training [--rounds 7] [--steps 5] [--json PATH]`.

The same model, batch and optimizer in a plain torch loop, with one `hydra_node.Swarm` member, and with two that share
the batch. Two plain loops with half the batch each, which know nothing of each other, show what a second processor is
worth on this machine. Every process has one torch thread. Contenders alternate by rounds, each time in new processes,
because one may be a fifth faster than the next for as long as it lives; a round lasts from the first member's start to
the last one's end. `cpu` is the processor time of all members: its overhead shows on a busy machine, too. Two members
on one machine with two free cores say how much of the work is shared, not how fast a network would be.
"""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from benchmarks import result
from benchmarks.processes import hear

CONTENDERS = {
    "torch": ("plain", 1),
    "torch, 2 halves apart": ("plain", 2),
    "hydra, 1 trainer": ("swarm", 1),
    "hydra, 2 trainers": ("swarm", 2),
}
"""Who trains, and in how many processes."""


class Group:
    """The processes of one contender."""

    def __init__(self, kind: str, members: int) -> None:
        self._command = [sys.executable, "-m", "benchmarks.training_worker", kind, str(members)]
        self._processes = [self._start([])]
        for _ in range(members - 1):
            self._processes.append(self._start([self._address]))

    def _start(self, bootstrap: Sequence[str]) -> "subprocess.Popen[str]":
        command = [*self._command, *bootstrap]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        self._address = hear(process, "a trainer")["address"]
        return process

    def round(self, steps: int) -> tuple[float, float]:
        """So many steps of all members: seconds a step, and those of processor time."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.write(f"{steps}\n")
            process.stdin.flush()
        said = [hear(process, "a trainer") for process in self._processes]
        time = max(each["ended"] for each in said) - min(each["started"] for each in said)
        return time / steps, sum(each["cpu"] for each in said) / steps

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


def measure(rounds: int, steps: int) -> list[dict[str, Any]]:
    """Seconds a step; what each process does first warms it up and is not counted."""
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
    print(f"{'seconds a step':28}{'min':>9}{'median':>9}{'max':>9}{'median / torch':>16}")
    for row in rows:
        usual = next(
            each["median"] for each in rows if each["contender"] == "torch" and each["metric"] == row["metric"]
        )
        name = f"{row['contender']}, {row['metric']}"
        print(f"{name:28}{row['min']:9.3f}{row['median']:9.3f}{row['max']:9.3f}{row['median'] / usual:16.2f}")
    plain, apart, one, two = (next(row["median"] for row in rows if row["contender"] == name) for name in CONTENDERS)
    print(f"one trainer takes {one / plain - 1:+.1%} time beside the plain loop (bar: 5 %)")
    print(f"two trainers are {one / two:.2f} times as fast as one (bar: 1.6); halves apart {plain / apart:.2f} times")
    result.write(arguments.json, "training", rows, ("torch",))


if __name__ == "__main__":
    main()
