"""Recovery time when a trainer of a paid job crashes, hangs or is partitioned.

    python -m benchmarks.recovery [--peers 4] [--mb 100] [--trials 5] [--fault kill|stop|cut] [--victim leader|other]

Each case opens a job on a private devnet, with one validator and trainers that run `hydra-node stake-and-train`. The
model is a perceptron whose gradient has `--mb` megabytes in float32. Each trainer gets one sample per step, so a step
consists mostly of the all-reduce, the optimizer, the journal and the wait for certificates.

At a random time one trainer gets SIGKILL or SIGSTOP, or is partitioned from its peers but not from the chain. `pause`
is the time from the fault until all survivors have applied a step without that trainer. `undisturbed` is the duration
of the previous step. The victim is then restored, and `return` is the time until all trainers contribute again, which
after a kill includes starting the process and loading the job. Times are accurate to about 0.05 s.

Survivors must reach identical states, and the validator must not have to restart the job. Partitions require Linux and
root. Logs stay in a `.files` folder beside the results.
"""

import argparse
import asyncio
import contextlib
import math
import random
import signal
import time
from collections import defaultdict
from enum import StrEnum
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import numpy as np

from benchmarks.home_links import forward_port
from benchmarks.support import result
from examples.demo import workspace
from examples.demo.cluster import Cluster, Node
from harness.networks import NamespacesUnavailableError, Switch
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.models.exported.weights import MLP_WIDTH
from hydra_node.runner.journal import Journal, step_file
from hydra_node.system.supervisor import Event

MODE = result.Mode.PAID
FIGURES = ("min", "median", "max")
ELEMENTS_PER_MB = 250_000
IMAGES = 40


class Fault(StrEnum):
    KILL = "kill"
    STOP = "stop"
    CUT = "cut"


class Trials:
    """Injects faults into the trainers of a running job. `observe` must receive the cluster's events."""

    cluster: Cluster

    def __init__(self, names: list[str], network: Switch | None, seed: int) -> None:
        self._names = names  # in the order of their hosts
        self._network = network
        self._rng = random.Random(seed)
        self._steps: dict[str, list[Event]] = {name: [] for name in names}
        self._digests: dict[int, set[str]] = defaultdict(set)

    def observe(self, name: str, event: Event) -> None:
        """Keep a trainer's report of a step, with the time at which it arrived."""
        if event["event"] == "step":
            self._steps[name].append({**event, "at": time.monotonic()})
            self._digests[event["step"]].add(event["digest"])

    async def run(self, fault: Fault, *, leads: bool) -> dict[str, float]:
        """Inject one fault into the leader or into another trainer, and return the three metrics in seconds."""
        await self._until_all_contribute()
        leader = self._leader()
        victim = self._rng.choice([name for name in self._names if (self.cluster.peer(name) == leader) is leads])
        survivors = [name for name in self._names if name != victim]
        usual = self._steps[survivors[0]][-1]["seconds"]
        await asyncio.sleep(self._rng.uniform(0, usual))

        failed_at = time.monotonic()
        self._inject(victim, fault)
        recovered_at = max([await self._first_step_without_victim(name, failed_at) for name in survivors])

        await self._restore(victim, fault)
        healed_at = time.monotonic()
        await self._until_all_contribute()
        self._check()
        return {"pause": recovered_at - failed_at, "undisturbed": usual, "return": time.monotonic() - healed_at}

    async def _until_all_contribute(self) -> None:
        """Wait until every trainer has applied a new step that includes all contributions."""
        reached = max(self._digests, default=0)

        def is_complete(steps: list[Event]) -> bool:
            return bool(steps) and steps[-1]["step"] > reached and steps[-1]["contributors"] == len(self._names)

        await self.cluster.until(lambda: all(map(is_complete, self._steps.values())), "a step with all trainers")

    async def _first_step_without_victim(self, name: str, failed_at: float) -> float:
        """Return when a survivor applied it. An earlier step may have been decided before the fault."""

        def find() -> float | None:
            later = (step for step in self._steps[name] if step["at"] > failed_at)
            return next((step["at"] for step in later if step["contributors"] < len(self._names)), None)

        return await self.cluster.until(find, f"a step of {name} after the fault")

    def _leader(self) -> str:
        """Return the peer that led the latest step, which only the journal tells."""
        name = self._names[0]
        journal = Journal(next((self.cluster.folder / name).rglob("job-*/journal")))
        record = journal.entry(step_file(self._steps[name][-1]["step"])).record
        assert isinstance(record, StepRecord)
        return record.members[0]

    def _inject(self, victim: str, fault: Fault) -> None:
        if self._network is not None:
            self._network.partition(self._names.index(victim))
        else:
            self.cluster.may_fail.add(victim)
            self.cluster[victim].send_signal(signal.SIGKILL if fault is Fault.KILL else signal.SIGSTOP)

    async def _restore(self, victim: str, fault: Fault) -> None:
        if self._network is not None:
            self._network.heal(self._names.index(victim))
        elif fault is Fault.KILL:
            await self.cluster.kill_and_restart(victim)
        else:
            self.cluster[victim].send_signal(signal.SIGCONT)
        self.cluster.may_fail.discard(victim)

    def _check(self) -> None:
        if any(steps[-1]["launch"] > 1 for steps in self._steps.values()):
            raise SystemExit(f"the validator had to restart the job; see {self.cluster.log_dir}")
        for step, digests in self._digests.items():
            if len(digests) > 1:
                raise SystemExit(f"trainers reached different states after step {step}; see {self.cluster.log_dir}")


def write_images(path: Path, megabytes: int) -> Path:
    """Write random images of the size for which the built-in perceptron has a gradient of about `megabytes`."""
    side = math.isqrt(megabytes * ELEMENTS_PER_MB // MLP_WIDTH)
    images = np.random.default_rng(0).standard_normal((IMAGES, side, side), dtype=np.float32)
    np.savez(path, X=images, y=np.arange(IMAGES) % 2)
    return path


async def measure(
    folder: Path, network: Switch | None, fault: Fault, victim: str, arguments: argparse.Namespace
) -> list[dict[str, Any]]:
    """Return the result rows of one case. With a `network`, the calling thread must be on its last host."""
    peers = arguments.peers
    case = f"{peers}x{arguments.mb}MB {fault} {victim}"
    wrappers = [network.within(host) if network else [] for host in range(peers)]
    trainers = [Node(f"trainer-{host + 1}", ("--threads=1",), wrapper=each) for host, each in enumerate(wrappers)]
    trials = Trials([node.name for node in trainers], network, seed=arguments.trials)
    found: dict[str, list[float]] = defaultdict(list)
    async with contextlib.AsyncExitStack() as stack:
        listen = f"{network.address(peers)}:0" if network else ""
        starting = Cluster.start(folder, trainers, [Node("validator")], trials.observe, cleanup=True, listen=listen)
        trials.cluster = cluster = await stack.enter_async_context(starting)
        if network:
            rpc_port = urlsplit(cluster.env["HYDRA_RPC"]).port or 80
            await stack.enter_async_context(forward_port(network, range(peers), rpc_port))
        data = write_images(folder / "images.npz", arguments.mb)
        # Each trial gets minutes of steps. Trainers refuse an endless job, which could hold their stake for weeks.
        steps = arguments.trials * (100 + 3000 // arguments.mb)
        await cluster.open_job(
            *("--model=mlp", f"--data={data}", f"--min-trainers={peers}", f"--batch={peers}", f"--steps={steps}"),
            reward="100 HYDRA",  # with more, the default stake could exceed what the validator accepts
            validation_split=0,
            spec={"codec": "fp32", "shares": "equal"},
        )
        for number in range(1, arguments.trials + 1):
            times = await trials.run(fault, leads=victim == "leader")
            print(f"{case} {number}: " + ", ".join(f"{name} {each:.2f} s" for name, each in times.items()), flush=True)
            for name, each in times.items():
                found[name].append(each)
    rows = [result.row(case, "hydra", name, "s", times) for name, times in found.items()]
    figures = "  ".join(f"{row['metric']} " + "/".join(f"{row[key]:.2f}" for key in FIGURES) for row in rows)
    print(f"{case}: {figures} s (min/median/max)", flush=True)
    return rows


def run_case(folder: Path, fault: Fault, victim: str, arguments: argparse.Namespace) -> list[dict[str, Any]]:
    """Return the result rows of one case, which runs in the new `folder`. Raises NamespacesUnavailableError."""
    folder.mkdir()
    if fault is not Fault.CUT:
        return asyncio.run(measure(folder, None, fault, victim, arguments))
    with Switch(arguments.peers + 1) as network, network.joined(arguments.peers):
        return asyncio.run(measure(folder, network, fault, victim, arguments))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int, default=4)
    parser.add_argument("--mb", type=int, default=100)
    parser.add_argument("--trials", type=int, default=5)
    parser.add_argument("--fault", type=Fault, choices=list(Fault))
    parser.add_argument("--victim", choices=("leader", "other"))
    parser.add_argument("--json", type=Path, default=Path("build/bench-recovery.json"))
    arguments = parser.parse_args()
    if arguments.peers < 3:
        parser.error("--peers must be at least 3, so that the survivors are a majority")
    MODE.announce()
    rows = []
    with workspace.locked(arguments.json) as root:
        for fault in [arguments.fault] if arguments.fault else Fault:
            for victim in [arguments.victim] if arguments.victim else ["leader", "other"]:
                try:
                    rows += run_case(root / f"{fault}-{victim}", fault, victim, arguments)
                except NamespacesUnavailableError as error:
                    print(f"{fault} {victim}: skipped: {error}")
    result.write(arguments.json, "recovery", rows, mode=MODE)


if __name__ == "__main__":
    main()
