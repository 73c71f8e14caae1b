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
from dataclasses import replace
from pathlib import Path

import aiohttp
import numpy as np

from benchmarks.support import result
from benchmarks.support.browser_jobs import cnn_program, random_samples
from benchmarks.support.scripted_browsers import JOB_ID, ScriptedBrowser, served
from hydra_node.gateway.ledger import LedgerState
from hydra_node.gateway.protocol import result_digest
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.program import load_program
from hydra_node.training.journal.payroll import payroll_path
from hydra_node.training.optim import optimizers

SAMPLES_PER_WORKER = 16
COMPARE_EVERY = 10


def run_workers(
    url: str, workers: int, spec: TrainingSpec, folder: Path, ready: "multiprocessing.synchronize.Event"
) -> None:
    model = FlatModel.of(load_program(spec, folder.iterdir()))

    async def main() -> None:
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
            browsers = [ScriptedBrowser(number, model) for number in range(workers)]
            sockets = [await each.connect(http, url, number) for number, each in enumerate(browsers)]
            ready.set()
            await asyncio.gather(*map(ScriptedBrowser.work, browsers, sockets))

    asyncio.run(main())


async def measure(workers: int, steps: int, folder: Path) -> dict[tuple[str, str], list[float]]:
    """Train for `steps` and return the measurements by metric and unit."""
    program_folder = folder / "program"
    program_folder.mkdir()
    program = cnn_program(program_folder, (8, 8), SAMPLES_PER_WORKER)
    program = replace(program, spec=program.spec.model_copy(update={"steps": steps}))
    rng = np.random.default_rng(1)
    data, model = random_samples(program, 2000, rng), FlatModel.of(program)
    optimizer = optimizers.build(program.spec)
    seconds, cpu, native, different, states = [], [], [], [], []
    async with served(program, data, folder) as gateway:
        context = multiprocessing.get_context("spawn")
        ready = context.Event()
        process = context.Process(target=run_workers, args=(gateway.url, workers, program.spec, program_folder, ready))
        process.start()
        assert await asyncio.to_thread(ready.wait, 300), "the workers did not connect"
        for step in range(steps):
            batch = data.take(rng.integers(0, len(data), SAMPLES_PER_WORKER * (workers + 1)))
            started, used = time.monotonic(), time.process_time()
            found = await asyncio.to_thread(gateway.gradient, step, model, batch)
            seconds.append(time.monotonic() - started)
            cpu.append(time.process_time() - used)
            if step % COMPARE_EVERY == 0:
                used = time.thread_time()
                different.append(result_digest(found) != result_digest(model.gradient(batch)))
                native.append(time.thread_time() - used)
            if step in {steps * 3 // 4, steps - 1}:
                states.append(LedgerState.read(payroll_path(folder, JOB_ID)))
            optimizer.update(step, model.parameters, found.vector)
    await asyncio.to_thread(process.join)
    (late, end), quarter = states, slice(steps * 3 // 4, None)
    return {
        ("workers paid", "workers"): [len(end.payroll.payees)],
        ("workers banned", "workers"): [sum(each.banned for each in end.accounts.values())],
        ("checking cost, with probation", "%"): [100 * end.checked / end.delegated],
        ("checking cost, last quarter", "%"): [100 * (end.checked - late.checked) / (end.delegated - late.delegated)],
        ("step, last quarter", "s"): seconds[quarter],
        ("CPU against computing alone, last quarter", "%"): [100 * x / np.median(native) for x in cpu[quarter]],
        ("compared gradients that differ from one process", "steps"): [sum(different)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[8, 200])
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options, rows = parser.parse_args(), []
    for workers in options.workers:
        with tempfile.TemporaryDirectory() as folder:
            for (metric, unit), values in asyncio.run(measure(workers, options.steps, Path(folder))).items():
                rows.append(result.row(f"{workers} workers", "gateway", metric, unit, values))
                print(f"{workers:4} workers  {metric:52}{rows[-1]['median']:9.2f} {unit}", flush=True)
    result.write(options.json, "gateway", rows, ("numba", "aiohttp"))


if __name__ == "__main__":
    main()
