"""Load and checking cost of one gateway: `python -m benchmarks.gateway [--workers N ...] [--steps N] [--json PATH]`.

Scripted workers in a second process connect over real WebSockets, compute the gradients of a small CNN and sign them.
The checking cost is the fraction of the delegated samples that the gateway computes again. The gateway's CPU time
also covers its own share, signatures, encoding and sockets; it is compared with computing every sample alone.
"""

import argparse
import asyncio
import multiprocessing
import tempfile
import time
from pathlib import Path

import aiohttp
import numpy as np
from sklearn.datasets import load_digits

from benchmarks.support import result
from benchmarks.support.scripted_browsers import JOB_ID, ScriptedBrowser, served
from hydra_node.gateway.ledger import LedgerState
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.data.samples import for_spec
from hydra_node.training.engine.compute import FlatModel, single_threaded
from hydra_node.training.engine.verification import relative_error
from hydra_node.training.journal.payroll import payroll_path
from hydra_node.training.optim import optimizers
from hydra_node.training.tasks.base import Task
from hydra_node.training.tasks.registry import load_task

SAMPLES_PER_WORKER = 16
COMPARE_EVERY = 10


def make_task(workers: int, steps: int) -> Task:
    spec = digits_spec("digits", seed=1, steps=steps, global_batch=SAMPLES_PER_WORKER * (workers + 1), scale=1 / 16)
    return load_task(spec.model_copy(update={"browser_wait": 30.0, "shares": "equal"}))


def run_workers(url: str, workers: int, steps: int, ready: "multiprocessing.synchronize.Event") -> None:
    async def main() -> None:
        model = FlatModel.of(make_task(workers, steps))
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            browsers = [ScriptedBrowser(number, model) for number in range(workers)]
            sockets = [await each.connect(http, url, number) for number, each in enumerate(browsers)]
            ready.set()
            await asyncio.gather(*map(ScriptedBrowser.work, browsers, sockets))

    single_threaded()
    asyncio.run(main())


async def measure(workers: int, steps: int, folder: Path) -> dict[tuple[str, str], list[float]]:
    """Train for `steps` and return the measurements by metric and unit."""
    task, digits, rng = make_task(workers, steps), load_digits(), np.random.default_rng(1)
    data, model = for_spec(task.spec, digits.images, digits.target), FlatModel.of(task)
    parameters, optimizer = model.vector(), optimizers.build(task.spec, model.size)
    seconds, cpu, native, errors, states = [], [], [], [], []
    async with served(task, data, folder) as gateway:
        context = multiprocessing.get_context("spawn")
        process = context.Process(target=run_workers, args=(gateway.url, workers, steps, ready := context.Event()))
        process.start()
        assert await asyncio.to_thread(ready.wait, 300), "the workers did not connect"
        for step in range(steps):
            batch = data.take(rng.integers(0, len(data), task.spec.global_batch))
            model.load(parameters)
            started, used = time.monotonic(), time.process_time()
            found = await asyncio.to_thread(gateway.gradient, step, model, batch)
            seconds.append(time.monotonic() - started)
            cpu.append(time.process_time() - used)
            if step % COMPARE_EVERY == 0:
                used = time.thread_time()
                errors.append(relative_error(found.vector, model.gradient(batch).vector))
                native.append(time.thread_time() - used)
            if step in {steps * 3 // 4, steps - 1}:
                states.append(LedgerState.read(payroll_path(folder, JOB_ID)))
            optimizer.update(step, parameters, found.vector)
    await asyncio.to_thread(process.join)
    (late, end), quarter = states, slice(steps * 3 // 4, None)
    return {
        ("workers paid", "workers"): [len(end.payroll.payees)],
        ("workers banned", "workers"): [sum(each.banned for each in end.accounts.values())],
        ("checking cost, with probation", "%"): [100 * end.checked / end.delegated],
        ("checking cost, last quarter", "%"): [100 * (end.checked - late.checked) / (end.delegated - late.delegated)],
        ("step, last quarter", "s"): seconds[quarter],
        ("CPU against computing alone, last quarter", "%"): [100 * x / np.median(native) for x in cpu[quarter]],
        ("gradient error against one process", "ppm"): [1e6 * each for each in errors],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 200])
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options, rows = parser.parse_args(), []
    single_threaded()
    for workers in options.workers:
        with tempfile.TemporaryDirectory() as folder:
            for (metric, unit), values in asyncio.run(measure(workers, options.steps, Path(folder))).items():
                rows.append(result.row(f"{workers} workers", "gateway", metric, unit, values))
                print(f"{workers:4} workers  {metric:52}{rows[-1]['median']:9.2f} {unit}", flush=True)
    result.write(options.json, "gateway", rows, ("torch", "aiohttp"))


if __name__ == "__main__":
    main()
