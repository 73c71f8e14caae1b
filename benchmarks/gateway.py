"""A gateway's profit and risk: `python -m benchmarks.gateway [--workers N ...] [--stake HYDRA ...] [--json PATH]`.

The job has the default reward and 300 steps, and the gateway is assigned half of each. Scripted workers in a second
process connect over real WebSockets, compute the gradients of a small CNN and sign them. There is no chain: work counts
as certified two segments later, and gas is not counted. The default stakes are that of `job create`, and the lowest
that validators accept for this job, which needs a high audit rate and segments of one step.

Computation is priced as a fraction of what the job pays for it. At 100%, no trainer profits, and the gateway's profit
is its advantage over a trainer that computes as many samples.

The attacker works honestly, returns one false result, and accuses the gateway if that is not caught. Its figures are
expectations under the ledger's rule, at the step that is best for it, against stopping honestly at that step.
"""

import argparse
import asyncio
import itertools
import multiprocessing
import tempfile
import time
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import aiohttp
import numpy as np

from benchmarks.support import result
from harness.browser_jobs import cnn_program, random_samples
from harness.scripted_browsers import JOB_ID, ScriptedBrowser, served
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import load_program
from hydra_node.compute.optim import optimizers
from hydra_node.compute.spec import TrainingSpec
from hydra_node.protocol.jobs import deterrence
from hydra_node.protocol.jobs.head import LEAD_SEGMENTS
from hydra_node.web.gateway.ledger import BrowserId, LedgerState, WageLedger, ledger_path
from hydra_node.web.gateway.protocol import result_digest

SAMPLES_PER_WORKER = 16
COMPARE_EVERY = 10
HYDRA = 10**18
TRAINER_PAY = 1900 * HYDRA  # the default reward, less the validators' fee
TRAINERS = 2
PRICES = (0.0, 0.25, 1.0)  # of computation, as a fraction of the job's rate

Metrics = dict[tuple[str, str], list[float]]
"""Measurements by name and unit."""


class Terms(NamedTuple):
    """A job as its gateway sees it: the `samples` of its share of each step, and `rate` and `stake` in wei."""

    steps: int
    samples: int
    rate: int
    stake: int

    @property
    def uncertified_steps(self) -> int:
        """The most steps that can await their certificate, with the longest segments that the stake allows."""
        return LEAD_SEGMENTS * deterrence.longest_segment(TRAINERS * self.samples * self.rate, self.stake)

    def certified_samples(self, step: int) -> int:
        """Return the gateway's samples that are certainly certified before `step`."""
        return max(0, step - self.uncertified_steps) * self.samples


class Lie(NamedTuple):
    """The expected outcome of one false result, in wei."""

    caught: float
    liars_gain: float
    gateways_loss: float


def best_lie(ledger: WageLedger, terms: Terms) -> Lie:
    """Return the outcome for the browser that has the most pay at stake, and so is checked the least."""
    accounts = ledger.state.accounts
    liar = max(accounts, key=lambda each: accounts[each].samples, default=BrowserId("", ""))
    caught = ledger.check_probability(liar, SAMPLES_PER_WORKER)
    forfeit = caught * ledger.collateral(liar)
    wage = ledger.state.wage(SAMPLES_PER_WORKER)
    accusers_reward = terms.stake - float(deterrence.penalty(terms.stake))
    gain = (1 - caught) * (accusers_reward + wage) - forfeit
    loss = (1 - caught) * (worst_loss(terms) + wage) - forfeit
    return Lie(caught, gain, loss)


def worst_loss(terms: Terms) -> int:
    """Return what a conviction costs the gateway, apart from later earnings: its stake and its uncertified pay."""
    return terms.stake + terms.uncertified_steps * terms.samples * terms.rate


def profits(state: LedgerState, terms: Terms) -> Metrics:
    """Return what an honest job leaves to the gateway and to its browsers."""
    earned = terms.steps * terms.samples * terms.rate
    payments = state.payments(earned)
    kept = earned - sum(payments.values())
    computed_pay = state.computed * terms.rate
    metrics: Metrics = {
        ("workers paid", "workers"): [len(payments)],
        ("pay of all workers", "HYDRA"): [sum(payments.values()) / HYDRA],
        ("delegated samples that are checked", "%"): [100 * state.checked / state.delegated],
    }
    for price in PRICES:
        metrics[f"profit, computation at {price:.0%} of the rate", "HYDRA"] = [(kept - price * computed_pay) / HYDRA]
    metrics["price of computation at which it breaks even", "%"] = [100 * kept / computed_pay]
    return metrics


def risks(lies: list[Lie], terms: Terms) -> Metrics:
    """Return the figures of the attacker, given the outcome of a lie after each step."""
    return {
        ("lowest chance to catch a lie", "%"): [100 * min(lie.caught for lie in lies)],
        ("liar's expected gain, at best", "HYDRA"): [max(lie.liars_gain for lie in lies) / HYDRA],
        ("liar's expected gain, at the last step", "HYDRA"): [lies[-1].liars_gain / HYDRA],
        ("expected loss to a saboteur, at worst", "HYDRA"): [max(lie.gateways_loss for lie in lies) / HYDRA],
        ("loss if a lie gets through", "HYDRA"): [worst_loss(terms) / HYDRA],
    }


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


async def measure(workers: int, steps: int, stake: int, folder: Path) -> Metrics:
    """Train for `steps`, with a `stake` in wei."""
    share = SAMPLES_PER_WORKER * (workers + 1)
    terms = Terms(steps, share, TRAINER_PAY // (TRAINERS * steps * share), stake)
    program_folder = folder / "program"
    program_folder.mkdir()
    program = cnn_program(program_folder, (8, 8), SAMPLES_PER_WORKER)
    program = replace(program, spec=program.spec.replace(steps=steps))
    rng = np.random.default_rng(1)
    data, model = random_samples(program, 2000, rng), FlatModel.of(program)
    optimizer = optimizers.build(program.spec)
    seconds: list[float] = []
    cpu, native, different, lies = [], [], [], []

    def certified() -> int:
        return terms.certified_samples(len(seconds))

    path = ledger_path(folder, JOB_ID)
    async with served(program, folder, rate=terms.rate, stake=stake, certified_samples=certified) as gateway:
        context = multiprocessing.get_context("spawn")
        ready = context.Event()
        process = context.Process(target=run_workers, args=(gateway.url, workers, program.spec, program_folder, ready))
        process.start()
        assert await asyncio.to_thread(ready.wait, 300), "the workers did not connect"
        for step in range(steps):
            batch = data.take(rng.integers(0, len(data), share))
            started, used = time.monotonic(), time.process_time()
            found = await asyncio.to_thread(gateway.gradient, step, model, batch)
            seconds.append(time.monotonic() - started)
            cpu.append(time.process_time() - used)
            if step % COMPARE_EVERY == 0:
                used = time.thread_time()
                different.append(result_digest(found) != result_digest(model.gradient(batch)))
                native.append(time.thread_time() - used)
            lies.append(best_lie(WageLedger(path, LedgerState.read(path), certified), terms))
            optimizer.update(step, model.parameters, found.vector)
    await asyncio.to_thread(process.join)
    state = LedgerState.read(path)
    quarter = slice(steps * 3 // 4, None)
    return {
        **profits(state, terms),
        **risks(lies, terms),
        ("workers banned", "workers"): [sum(each.banned for each in state.accounts.values())],
        ("step, last quarter", "s"): seconds[quarter],
        ("CPU against computing alone, last quarter", "%"): [100 * x / np.median(native) for x in cpu[quarter]],
        ("compared gradients that differ from one process", "steps"): [sum(different)],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--workers", type=int, nargs="+", default=[3, 8])
    parser.add_argument("--stake", type=int, nargs="+", default=[100, 17], help="in HYDRA")
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options, rows = parser.parse_args(), []
    for workers, stake in itertools.product(options.workers, options.stake):
        with tempfile.TemporaryDirectory() as folder:
            metrics = asyncio.run(measure(workers, options.steps, stake * HYDRA, Path(folder)))
        case = f"{workers} workers, stake {stake}"
        for (metric, unit), values in metrics.items():
            rows.append(result.row(case, "gateway", metric, unit, values))
            print(f"{case:24}{metric:52}{rows[-1]['median']:9.2f} {unit}", flush=True)
    result.write(options.json, "gateway", rows, ("numba", "aiohttp"))


if __name__ == "__main__":
    main()
