"""Step time of four real trainers under each batch policy: `python -m benchmarks.batch_processes [--json PATH]`.

Four processes on this machine train with the real All-Reduce, throttled to 40%, 20%, 15% and 40% of a core. The fourth
is also three times slower for four of every sixteen steps. All contenders run repeatedly in the same processes, and the
first fifteen steps of each run are warmup. The results are only meaningful on an idle machine.
"""

import argparse
import asyncio
import hashlib
import itertools
import json
import os
import statistics
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sklearn.datasets import load_digits

from benchmarks.support import result
from hydra_node import allocator
from hydra_node.collective.options import Options
from hydra_node.collective.runtime.driver import Collective
from hydra_node.host import Host
from hydra_node.training.config.model_config import CnnSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.data.samples import for_spec
from hydra_node.training.engine.workload import StepReport, TrainingWorkload, WorkerOptions
from hydra_node.training.tasks.registry import load_task

CONTENDERS = ("equal", "throughput", "waterfill", "rl")
LIMITS = (0.4, 0.2, 0.15, 0.4)
WARMUP_STEPS = 15
MODEL = CnnSpec(family="cnn", channels=(32, 48), depth=2)
"""Large enough to be compute-bound. With a small model, scheduling delays dominate."""


@dataclass(frozen=True)
class ContendedOptions(WorkerOptions):
    """Simulates background load that takes two thirds of the CPU for four of every sixteen steps."""

    steps: Iterator[int] = field(default_factory=itertools.count)

    def pause_after(self, busy: float) -> float:
        slower = 3.0 if next(self.steps) % 16 < 4 else 1.0
        return busy * (slower / self.cpu_limit - 1.0)


async def train(options: dict[str, Any]) -> None:
    """Run one member through all runs of all contenders, printing the step times in seconds."""
    digits = load_digits()
    place = options["place"]
    async with Host.start(Path(options["folder"]), bootstrap=options["bootstrap"]) as host:
        for number, contender in enumerate(options["runs"]):
            spec = digits_spec("none", seed=number, steps=options["steps"], scale=1 / 16).model_copy(
                update={"global_batch": options["batch"], "shares": contender, "model": MODEL}
            )
            samples = for_spec(spec, digits.images, digits.target)
            seconds: list[float] = []

            def observe(report: StepReport, seconds: list[float] = seconds) -> None:
                seconds.append(report.seconds)

            throttle = ContendedOptions(LIMITS[place]) if place == len(LIMITS) - 1 else WorkerOptions(LIMITS[place])
            with TrainingWorkload(
                load_task(spec), samples, host.peer_id, options=throttle, observer=observe
            ) as workload:
                swarm = hashlib.sha256(f"run {number}".encode()).digest()
                members = Options(min_members=len(LIMITS), clip_slack=spec.clip, min_timeout=60.0, failure_timeout=60.0)
                await Collective(host.node, host.identity, swarm, workload, members).run(spec.steps)
            sys.stdout.write(json.dumps({"contender": contender, "seconds": seconds[WARMUP_STEPS:]}) + "\n")
            sys.stdout.flush()


async def measure(runs: list[str], steps: int, batch: int) -> dict[str, list[float]]:
    """Return each run's mean step time in seconds, by contender."""
    found: dict[str, list[float]] = {}
    members: list[asyncio.subprocess.Process] = []
    with tempfile.TemporaryDirectory() as folder:
        async with Host.start(Path(folder, "first")) as host:
            try:
                for place in range(len(LIMITS)):
                    options = {
                        "place": place,
                        "folder": f"{folder}/{place}",
                        "bootstrap": [str(host.address)],
                        "runs": runs,
                        "steps": steps,
                        "batch": batch,
                    }
                    command = [sys.executable, "-m", "benchmarks.batch_processes", "--member", json.dumps(options)]
                    output = asyncio.subprocess.PIPE if place == 0 else asyncio.subprocess.DEVNULL
                    # The limits are fractions of one core. More threads would exceed them and contend.
                    environment = {**os.environ, "OMP_NUM_THREADS": "1"}
                    members.append(await asyncio.create_subprocess_exec(*command, stdout=output, env=environment))
                first = members[0].stdout
                assert first is not None
                async for line in first:
                    run = json.loads(line)
                    found.setdefault(run["contender"], []).append(statistics.mean(run["seconds"]))
                    print(
                        f"{run['contender']:12}{found[run['contender']][-1] * 1000:8.1f} ms per step", file=sys.stderr
                    )
            finally:
                for member in members:
                    if member.returncode is None:
                        member.kill()
                    await member.wait()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--policies", nargs="+", choices=CONTENDERS, default=list(CONTENDERS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=95)
    parser.add_argument("--batch", type=int, default=1024)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    parser.add_argument("--member", type=json.loads, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member is not None:
        allocator.retain_freed_memory()
        asyncio.run(train(options.member))
        return
    found = asyncio.run(measure(options.policies * options.rounds, options.steps, options.batch))
    rows = [result.row("4 capped trainers", name, "step_time", "s", times) for name, times in found.items()]
    print(f"{'policy':12}{'min':>9}{'median':>9}{'max':>9}  ms per step")
    for row in rows:
        print(f"{row['contender']:12}" + "".join(f"{row[key] * 1000:9.1f}" for key in ("min", "median", "max")))
    result.write(options.json, "batch_processes", rows, ("torch",))


if __name__ == "__main__":
    main()
