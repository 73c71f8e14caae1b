"""How long a trainer that comes back needs until its work counts again, and what that costs the others.

    python -m benchmarks.returning [--peers 4] [--seconds 0.8] [--trials 8] [--json PATH]

Trainers with 100 MB of state (8 million parameters and AdamW's two vectors) train together; only their gradients are
replaced by timed waits, so that the processors are idle half of the time. One of them is killed and started anew.
`return` is the time from the end of its imports to the first step that it has applied with its own work in it; `step`
is how long the others' steps took, before it was started (`alone`) and while it came back (`helping`).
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

from benchmarks import result
from benchmarks.recovery import Swarm, say, swarm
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
from hydra_node.training.data import sampler_state as ledgers
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import Gradient
from hydra_node.training.engine.workload import StepReport, TrainingWorkload

WIDTH = 2840
"""Of two hidden layers: 8.3 million parameters."""
BATCH = 1024
STEPS_ALONE = 8


def job() -> TrainingSpec:
    model = MlpSpec(family="mlp", hidden=(WIDTH, WIDTH))
    return digits_spec("none", seed=1, steps=10**6, global_batch=BATCH).model_copy(
        update={"model": model, "shares": "equal"}
    )


class Timed(TrainingWorkload):
    """Takes `seconds` for an equal share of a batch, less for less, and computes nothing."""

    def __init__(self, me: str, peers: int, seconds: float) -> None:
        samples = Samples(np.zeros((4 * BATCH, 8, 8), np.float32), np.zeros(4 * BATCH, np.int64))
        super().__init__(job(), samples, me, observer=self._tell)
        self._peers = peers
        self._seconds = seconds
        self._vector: np.ndarray[Any, np.dtype[np.float32]] | None = None

    def _compute(self, ranges: Ranges) -> Gradient:
        # as with a GPU, the processor is free meanwhile: what is measured is how the others are disturbed
        time.sleep(self._seconds * min(1.0, ledgers.length(ranges) * self._peers / BATCH))
        if self._vector is None:
            self._vector = np.full(len(self.training.parameters), 1e-3, np.float32)
        return Gradient(self._vector, 0.0)

    async def restore(self, step: int, state: memoryview) -> bytes:
        say(event="received", step=step, at=time.monotonic())
        digest = await super().restore(step, state)
        say(event="restored", step=step, at=time.monotonic())
        return digest

    def _tell(self, report: StepReport) -> None:
        counts = report.me in report.contributors
        say(
            event="applied", step=report.step, at=time.monotonic(), counts=counts, contributors=len(report.contributors)
        )


async def take_part(rank: int, peers: int, seconds: float, host: str, entry: str) -> None:
    """One trainer's process; the first rank is only where the others start from."""
    imported = time.monotonic()
    identity = Identity.from_seed(bytes([rank + 1]) * 32)
    async with PeerNode.start(identity, host, bootstrap=[] if entry == "-" else [PeerAddress.parse(entry)]) as node:
        say(event="up", address=str(node.address), peer=node.peer_id, imported=imported)
        if entry == "-":
            await asyncio.Event().wait()
        with Timed(node.peer_id, peers, seconds) as workload:
            await Collective(node, identity, b"returning", workload, Options(min_members=peers)).run(10**9)


async def trial(running: Swarm, wait: float) -> dict[str, list[float]]:
    """One trainer dies, the others go on for some steps, it comes back `wait` seconds into the next one."""
    await running.until(running.all_count)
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
    await running.until(lambda: any(said["counts"] for said in back.applied.values()))
    counted = next(said["at"] for said in back.applied.values() if said["counts"])
    times = [said["at"] for _, said in sorted(watched.applied.items()) if since <= said["at"] < counted]
    steps = list(itertools.pairwise(times))
    return {
        "alone": [after - before for before, after in steps if after < imported],
        "helping": [after - before for before, after in steps if after >= imported],
        "received": [back.newest["received"]["at"] - imported],
        "restored": [back.newest["restored"]["at"] - imported],
        "return": [counted - imported],
    }


async def measure(peers: int, seconds: float, trials: int) -> list[dict[str, Any]]:
    """The rows of all trials together."""
    found: dict[str, list[float]] = defaultdict(list)
    async with swarm(peers, program="benchmarks.returning", seconds=seconds) as running:
        for number in range(trials):
            # evenly over a step: it has to wait for the next one to begin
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
        allocator.keep_freed()
        asyncio.run(take_part(arguments.member, arguments.peers, arguments.seconds, arguments.host, arguments.entry))
        return
    rows = asyncio.run(measure(arguments.peers, arguments.seconds, arguments.trials))
    for row in rows:
        print(f"{row['metric']:10}" + "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max")) + " s")
    medians = {row["metric"]: row["median"] for row in rows}
    print(
        f"back after {medians['return']:.1f} s (bar: 3), others' steps {medians['helping'] / medians['alone'] - 1:+.0%}"
    )
    result.write(arguments.json, "returning", rows)


if __name__ == "__main__":
    main()
