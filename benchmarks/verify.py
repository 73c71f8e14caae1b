"""How much of `job verify --ray` runs on the workers: `python -m benchmarks.verify [--steps N] [--json PATH]`.

Two trainers train a CNN in a paid job. The sponsor then verifies it from its kept checkpoints, on two Ray nodes
of one CPU each on this machine. It needs Linux and the extra `cluster`. CPU time is counted from the
command's start to its end:

    workers    the actors and their sandboxes, including their start
    driver     the command and its own sandbox
    ray        all other processes of the cluster
"""

import argparse
import asyncio
import contextlib
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

import numpy as np
import psutil
from sklearn.datasets import load_digits

from benchmarks.support import result
from benchmarks.support.result import Row
from examples.demo.cluster import NODE, SPONSOR, Cluster, Node
from harness import ray_nodes

MODE = result.Mode.PAID
JOB = ("--model=cnn", "--batch=2048", "--reward=1000 HYDRA", "--no-early-stopping")
SAMPLE_SECONDS = 0.25  # at most this much of a process's CPU time is missed when it ends


def cpu_seconds(roots: Iterable[psutil.Process]) -> dict[int, float]:
    """Return the CPU time of some processes and their descendants, by process ID."""
    seconds = {}
    for root in roots:
        with contextlib.suppress(psutil.NoSuchProcess):
            for process in (root, *root.children(recursive=True)):
                seconds[process.pid] = sum(process.cpu_times()[:2])
    return seconds


async def verify_on(ray: ray_nodes.RayNodes, cluster: Cluster) -> dict[str, float]:
    """Run the command, and return the CPU seconds of the workers, the driver and Ray."""
    before = cpu_seconds(ray.nodes)
    await cluster.spawn(Node(SPONSOR, env=ray.environment), NODE, "job", "verify", "1", f"--ray={ray.address}")
    command = psutil.Process(cluster[SPONSOR].process.pid)
    driver: dict[int, float] = {}
    nodes: dict[int, float] = {}
    workers: set[int] = set()
    while cluster[SPONSOR].running:
        driver |= cpu_seconds([command])
        workers.update(cpu_seconds(ray.replay_workers()))
        nodes |= cpu_seconds(ray.nodes)
        await asyncio.sleep(SAMPLE_SECONDS)
    await cluster.event(SPONSOR, "verified")
    spent = {pid: seconds - before.get(pid, 0) for pid, seconds in nodes.items()}
    by_workers = sum(spent.get(pid, 0) for pid in workers)
    return {"workers": by_workers, "driver": sum(driver.values()), "ray": sum(spent.values()) - by_workers}


async def measure(folder: Path, steps: int) -> list[Row]:
    digits = load_digits()
    np.savez(folder / "digits.npz", X=(digits.images / 16).astype("f4"), y=digits.target)
    async with Cluster.start(folder, [Node("ann"), Node("ben")], [Node("validator")]) as cluster:
        await cluster.open_job(f"--data={folder / 'digits.npz'}", f"--steps={steps}", *JOB, audit_rate=0)
        await cluster.finish()

        with ray_nodes.running(hidden=folder) as ray:
            started = time.monotonic()
            spent = await verify_on(ray, cluster)
            elapsed = time.monotonic() - started
        planned = await cluster.event(SPONSOR, "replay_planned")

    case = f"cnn, {steps} steps in {planned['stretches']} stretches"
    rows = [result.row(case, who, "CPU time", "s", [seconds]) for who, seconds in spent.items()]
    rows.append(result.row(case, "driver", "elapsed time", "s", [elapsed]))
    rows.append(result.row(case, "workers", "share of the CPU time", "", [spent["workers"] / sum(spent.values())]))
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    if result.version("ray") == "absent" or not ray_nodes.can_isolate():
        print('left out: it needs mount namespaces, and Ray (pip install ".[cluster]")')
        return
    with tempfile.TemporaryDirectory() as folder:
        rows = asyncio.run(measure(Path(folder), arguments.steps))
    for row in rows:
        print(f"{row['case']}; {row['contender']}; {row['metric']}: {row['median']:.2f} {row['unit']}")
    result.write(arguments.json, "verify", rows, ["ray"], mode=MODE)


if __name__ == "__main__":
    main()
