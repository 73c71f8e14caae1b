"""Recovery time when a member crashes, hangs or is partitioned during an All-Reduce.

    python -m benchmarks.recovery [--peers 4] [--mb 100] [--trials 5] [--fault kill|stop|cut] [--victim leader|other]

Member processes run All-Reduce steps back to back. At a random time one gets SIGKILL or SIGSTOP, or is partitioned.
`pause` is the time from the fault until all survivors have applied a step. `undisturbed` is the duration of the
previous step, roughly the lower bound for a fault early in a step. The victim is then restored, and `return` is the
time until all members contribute again. Survivors must apply identical results and recompute nothing. Partitions
require Linux and root.
"""

import argparse
import asyncio
import contextlib
import random
from collections import defaultdict
from pathlib import Path
from typing import Any

from benchmarks.support import result
from harness.crashing_swarm import swarm
from harness.networks import NamespacesUnavailableError, Switch

MODE = result.Mode.UNPAID
FAULTS = ("kill", "stop", "cut")
FIGURES = ("min", "median", "max")


async def measure(peers: int, megabytes: int, fault: str, victim: str, trials: int) -> list[dict[str, Any]]:
    """Return the result rows for one kind of fault. Raises NamespacesUnavailableError."""
    rng = random.Random(trials)
    case = f"{peers}x{megabytes}MB {fault} {victim}"
    found: dict[str, list[float]] = defaultdict(list)
    with Switch(peers + 1) if fault == "cut" else contextlib.nullcontext() as network:
        async with swarm(peers, network=network, mb=megabytes) as running:
            for number in range(1, trials + 1):
                times = await running.trial(fault, victim == "leader", rng)
                print(
                    f"{case} {number}: " + ", ".join(f"{name} {each:.2f} s" for name, each in times.items()), flush=True
                )
                for name, each in times.items():
                    found[name].append(each)
    rows = [result.row(case, "hydra", name, "s", times) for name, times in found.items()]
    figures = "  ".join(f"{row['metric']} " + "/".join(f"{row[key]:.2f}" for key in FIGURES) for row in rows)
    print(f"{case}: {figures} s (min/median/max)", flush=True)
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--mb", type=int, default=100)
    parser.add_argument("--trials", type=int, default=5)
    parser.add_argument("--fault", choices=FAULTS)
    parser.add_argument("--victim", choices=("leader", "other"))
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    rows = []
    for fault in [arguments.fault] if arguments.fault else FAULTS:
        for victim in [arguments.victim] if arguments.victim else ["leader", "other"]:
            try:
                rows += asyncio.run(measure(arguments.peers, arguments.mb, fault, victim, arguments.trials))
            except NamespacesUnavailableError as error:
                print(f"{fault} {victim}: skipped: {error}")
    result.write(arguments.json, "recovery", rows, mode=MODE)


if __name__ == "__main__":
    main()
