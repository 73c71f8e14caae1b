"""Rejoin time of a restarted trainer, and the slowdown that its state transfer causes for the others.

    python -m benchmarks.returning [--peers 4] [--seconds 0.8] [--trials 8] [--json PATH]

Trainers hold 100 MB of state (8M parameters and two AdamW moments). Gradient computation is replaced by a sleep, so the
CPUs are idle half of the time. One trainer is killed and restarted. `return` is the time from the end of its imports
until it applies a step that includes its contribution. `alone` and `helping` are the other trainers' step times before
the restart and during the rejoin.
"""

import argparse
import asyncio
import itertools
import statistics
import time
from collections import defaultdict
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.recovery import Swarm, swarm
from benchmarks.support import result
from benchmarks.support.processes import emit
from hydra_node import allocator
from hydra_node.collective.options import Options
from hydra_node.collective.protocol.record import Ranges
from hydra_node.collective.runtime.driver import Collective
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data import sampler_state
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import Gradient
from hydra_node.training.engine.workload import StepReport, TrainingWorkload
from hydra_node.training.tasks.registry import load_task

WIDTH = 2840
"""Width of the two hidden layers, for 8.3M parameters."""
BATCH = 1024
STEPS_ALONE = 8


def job() -> TrainingSpec:
    model = MlpSpec(family="mlp", hidden=(WIDTH, WIDTH))
    return digits_spec("none", seed=1, steps=10**6, global_batch=BATCH).model_copy(
        update={"model": model, "shares": "equal"}
    )


class SleepingWorkload(TrainingWorkload):
    """Sleeps instead of computing: `seconds` for an even split of the batch, proportionally less for a smaller one."""

    def __init__(self, me: str, peers: int, seconds: float) -> None:
        samples = Samples(np.zeros((4 * BATCH, 8, 8), np.float32), np.zeros(4 * BATCH, np.int64))
        super().__init__(load_task(job()), samples, me, observer=self._report_step)
        self._peers = peers
        self._seconds = seconds
        self._vector: np.ndarray[Any, np.dtype[np.float32]] | None = None

    def _compute(self, ranges: Ranges, remote: object = None) -> Gradient:
        # As with a GPU, the CPU stays free, which isolates the interference from the state transfer.
        time.sleep(self._seconds * min(1.0, sampler_state.length(ranges) * self._peers / BATCH))
        if self._vector is None:
            self._vector = np.full(len(self.training.parameters), 1e-3, np.float32)
        return Gradient(self._vector, 0.0)

    async def restore(self, step: int, state: memoryview) -> bytes:
        emit(event="received", step=step, at=time.monotonic())
        digest = await super().restore(step, state)
        emit(event="restored", step=step, at=time.monotonic())
        return digest

    def _report_step(self, report: StepReport) -> None:
        counts = report.me in report.contributors
        emit(
            event="applied", step=report.step, at=time.monotonic(), counts=counts, contributors=len(report.contributors)
        )


async def run_member(rank: int, peers: int, seconds: float, host: str, entry: str) -> None:
    """Run one trainer. Rank 0 only serves as the bootstrap peer."""
    imported = time.monotonic()
    identity = Identity.from_seed(bytes([rank + 1]) * 32)
    async with PeerNode.start(identity, host, bootstrap=[] if entry == "-" else [PeerAddress.parse(entry)]) as node:
        emit(event="up", address=str(node.address), peer=node.peer_id, imported=imported)
        if entry == "-":
            await asyncio.Event().wait()
        with SleepingWorkload(node.peer_id, peers, seconds) as workload:
            await Collective(node, identity, b"returning", workload, Options(min_members=peers)).run(10**9)


async def trial(running: Swarm, wait: float) -> dict[str, list[float]]:
    """Kill a trainer, let the others run STEPS_ALONE steps, and restart it `wait` seconds into the next."""
    await running.until(running.all_contribute)
    victim, watched = running.members[1:3]
    victim.process.kill()
    await victim.process.wait()
    running.members.remove(victim)
    await running.until(lambda: watched.last["contributors"] == running.peers - 1)
    since, reached = watched.last["at"], watched.last["step"] + STEPS_ALONE
    await running.until(lambda: watched.last["step"] >= reached)
    await asyncio.sleep(wait)
    back = await running.start(victim.rank)
    imported = back.newest["up"]["imported"]
    await running.until(lambda: any(reported["counts"] for reported in back.applied.values()))
    counted = next(reported["at"] for reported in back.applied.values() if reported["counts"])
    times = [reported["at"] for _, reported in sorted(watched.applied.items()) if since <= reported["at"] < counted]
    steps = list(itertools.pairwise(times))
    return {
        "alone": [after - before for before, after in steps if after < imported],
        "helping": [after - before for before, after in steps if after >= imported],
        "received": [back.newest["received"]["at"] - imported],
        "restored": [back.newest["restored"]["at"] - imported],
        "return": [counted - imported],
    }


async def measure(peers: int, seconds: float, trials: int) -> list[dict[str, Any]]:
    found: dict[str, list[float]] = defaultdict(list)
    async with swarm(peers, program="benchmarks.returning", seconds=seconds) as running:
        for number in range(trials):
            # Spread restarts evenly over a step, since a rejoining trainer waits for the next step boundary.
            times = await trial(running, 1.5 * seconds * number / trials)
            print("  ".join(f"{name} {statistics.median(values):.2f}" for name, values in times.items()), flush=True)
            for name, values in times.items():
                found[name] += values
    case = f"{peers} trainers, 100 MB of state"
    return [result.row(case, "hydra", name, "s", values) for name, values in found.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--seconds", type=float, default=0.8)
    parser.add_argument("--trials", type=int, default=8)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--member", type=int, help=argparse.SUPPRESS)
    for name in ("--entry", "--host"):
        parser.add_argument(name, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.member is not None:
        allocator.retain_freed_memory()
        asyncio.run(run_member(arguments.member, arguments.peers, arguments.seconds, arguments.host, arguments.entry))
        return
    rows = asyncio.run(measure(arguments.peers, arguments.seconds, arguments.trials))
    for row in rows:
        print(f"{row['metric']:10}" + "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max")) + " s")
    medians = {row["metric"]: row["median"] for row in rows}
    slowdown = medians["helping"] / medians["alone"] - 1
    print(f"rejoined after {medians['return']:.1f} s (target: 3), other trainers' step time {slowdown:+.0%}")
    result.write(arguments.json, "returning", rows)


if __name__ == "__main__":
    main()
