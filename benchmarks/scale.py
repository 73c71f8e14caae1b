"""Scalability: `python -m benchmarks.scale [--members 27 64 256] [--nodes 100 1000] [--json PATH]`.

Simulated volunteer machines (see `harness.devices`) train a 2.5M-parameter model with large batches and
4-bit vectors. `driven` rows run the real protocol and batch policy in virtual time, under the roster and the checks of
a paid job, and with churn: machines vanish at the rate of the mean session length, and at least once per run, and each
is replaced by a new one that needs a snapshot, which a committed step must confirm before that machine may vote.
`computed` rows come from an analytical model, which also covers small batches in float32, and 1,000 and 10,000
members. DHTs are simulated with real nodes and extrapolated. On-chain costs come from docs/reference/gas.md. The first
rows give the swarm size that each limit allows.

Useful work is the fraction of total machine time spent on committed samples. It is that of a running job: the batch
policy starts with 30 steps of history, and keeps them if the leader changes.

Not modeled: congestion, payload loss, relays, audit traffic, waits for certificates, the CPU cost of the protocol and
the journal, noise in compute times, and the effect of large batches on convergence.
"""

import argparse
import asyncio
import math
import random
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from benchmarks.support import gas, result
from benchmarks.support.computed_swarm import estimate_step, find_max, heartbeat_rate
from harness.devices import MEAN_SESSION_SECONDS, MEGABIT, Device, sample_devices
from harness.virtual_dht import World
from harness.virtual_swarm import Job, StalledError, Swarm
from hydra_node.allreduce.options import CollectiveOptions

MODE = result.Mode.PAID
FULL = (256, 1_000, 10_000)
SMALL_BATCH = Job()
LARGE_BATCH = Job(samples=500 * SMALL_BATCH.samples, codec="int4")
JOBS = {"small batch": SMALL_BATCH, "large batch": LARGE_BATCH}
VALIDATORS = 3
SEGMENTS = 144  # a day of training, with a certificate every ten minutes
LOOKUPS = 100
WARMUP = 2
"""Steps in which the leader learns the speeds of the links."""
TIMEOUT = 900.0
"""Seconds without a step after which a swarm counts as stuck."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The cost of a step: duration, fraction of machine time spent on committed samples, and MB sent per member."""

    seconds: float
    useful: float
    sent: Sequence[float]


def simulate(devices: Sequence[Device], job: Job, steps: int, churn_seed: int | None = None) -> Cost:
    """Simulate the real protocol and return the mean cost per step, after the warmup. Without a seed, nobody leaves."""
    swarm = Swarm(devices, job)
    swarm.run(WARMUP, TIMEOUT)
    began, before = swarm.now, {machine.name: machine.sent.total() for machine in swarm.present}
    if churn_seed is not None:
        schedule_churn(swarm, steps * estimate_step(devices, job).computing, churn_seed)
    swarm.run(steps, TIMEOUT)
    seconds = swarm.now - began
    useful = sum(step.computed for step in swarm.steps[WARMUP:]) / seconds / len(devices)
    sent = [(machine.sent.total() - before.get(machine.name, 0)) / steps / 1e6 for machine in swarm.present]
    return Cost(seconds / steps, useful, sent)


def schedule_churn(swarm: Swarm, seconds: float, seed: int) -> None:
    """Replace random machines at random times in the next `seconds`, rounding the expected number up."""
    rng, count = random.Random(seed), len(swarm.present)

    def replace(device: Device) -> None:
        rng.choice(swarm.present).alive = False
        swarm.join(device)

    for device in sample_devices(count + math.ceil(count * seconds / MEAN_SESSION_SECONDS), seed)[count:]:
        swarm.at(rng.uniform(0, seconds), partial(replace, device))


def compute(devices: Sequence[Device], job: Job, *, churn: bool = False) -> Cost:
    """Return the cost per step according to the analytical model.

    A departure idles a machine for two steps and causes two view changes, counted as 2 s each. It also delays the step
    if the leader and then the owners have not timed the machine out by the end of the computation.
    """
    step = estimate_step(devices, job)
    departures = churn * len(devices) * step.seconds / MEAN_SESSION_SECONDS
    detection = 4 * CollectiveOptions().failure_timeout
    seconds = step.seconds + min(1.0, departures) * (2 * 2.0 + detection / 2 * min(1.0, detection / step.seconds))
    useful = step.computing / seconds * max(0.0, 1 - 2 * departures / len(devices))
    return Cost(seconds, useful, [size / 1e6 for size in step.sent])


def swarm_rows(members: Sequence[int], steps: int, seed: int) -> list[result.Row]:
    rows = []
    for count in sorted({*members, *FULL}):
        devices = sample_devices(count, seed)
        for name, job in JOBS.items():
            case = f"{count} members, {name}"
            costs = {"computed": compute(devices, job, churn=True)}
            if count in members and job is LARGE_BATCH:
                try:
                    costs = {"driven": simulate(devices, job, steps, seed), **costs}
                except StalledError:
                    rows.append(result.row(case, "driven", "stuck", "s without a step", [TIMEOUT]))
            for how, cost in costs.items():
                rows += [
                    result.row(case, how, "step_time", "s", [cost.seconds]),
                    result.row(case, how, "useful_work", "%", [100 * cost.useful]),
                    result.row(case, how, "sent_by_member", "MB a step", cost.sent),
                ]
            told = ", ".join(f"{how} {cost.seconds:.0f} s" for how, cost in costs.items())
            print(f"{case}: {told}", file=sys.stderr, flush=True)
    return rows


@dataclass(frozen=True, slots=True)
class Load:
    """DHT load: idle datagrams and kB per node per minute; lookup requests, latency and success rate (percent)."""

    datagrams: float
    kilobytes: float
    questions: float
    seconds: float
    found: float


async def _load(world: World, nodes: int) -> Load:
    entries = [(await world.start()).address]
    for _ in range(nodes - 1):
        node = await world.start(world.draw.sample(entries, min(2, len(entries))))
        entries = [*entries, node.address][:4]
        await asyncio.sleep(0.1)
    network, loop = world.network, asyncio.get_running_loop()
    # Wait for steady state: new nodes republish frequently.
    await asyncio.sleep(600)
    carried, size = network.carried, network.size
    await asyncio.sleep(120)
    datagrams, kilobytes = (network.carried - carried) / nodes / 2, (network.size - size) / nodes / 2e3
    found, questions, seconds = 0, [], []
    for _ in range(LOOKUPS):
        reader, sought = world.draw.choice(world.nodes), world.draw.choice(world.nodes)
        began, before = loop.time(), network.sent[reader.address]
        found += await world.found(reader, sought.name)
        seconds.append(loop.time() - began)
        questions.append(network.sent[reader.address] - before)
    return Load(datagrams, kilobytes, statistics.mean(questions), statistics.median(seconds), 100 * found / LOOKUPS)


def load(nodes: int, seed: int) -> Load:
    """Simulate a DHT of real nodes with 5% packet loss and return its load."""
    loads: list[Load] = []

    async def scenario(world: World) -> None:
        loads.append(await _load(world, nodes))

    World(seed).run(scenario)
    return loads[0]


def extrapolated(few: tuple[int, float], many: tuple[int, float], count: int) -> float:
    """Extrapolate a quantity that grows logarithmically with the number of nodes."""
    slope = (many[1] - few[1]) / math.log(many[0] / few[0])
    return many[1] + slope * math.log(count / many[0])


def dht_rows(nodes: Sequence[int], seed: int) -> list[result.Row]:
    loads = {}
    for count in sorted(nodes):
        loads[count] = load(count, seed)
        print(f"DHT of {count} nodes: {loads[count]}", file=sys.stderr, flush=True)
    rows = []
    for metric, unit, field in (
        ("idle", "datagrams a node and minute", "datagrams"),
        ("idle", "kB a node and minute", "kilobytes"),
        ("lookup", "questions", "questions"),
        ("lookup", "s", "seconds"),
        ("found", "%", "found"),
    ):
        values = {count: float(getattr(cost, field)) for count, cost in loads.items()}
        rows += [result.row(f"DHT of {count}", "driven", metric, unit, [value]) for count, value in values.items()]
        if len(values) > 1 and field != "found":
            *_, few, many = values.items()
            rows += [
                result.row(f"DHT of {count}", "extrapolated", metric, unit, [extrapolated(few, many, count)])
                for count in FULL
                if count > many[0]
            ]
    return rows


def chain_rows() -> list[result.Row]:
    rows = []
    for count in FULL:
        usage = gas.training_job(count, VALIDATORS, SEGMENTS)
        case = f"{count} trainers, {VALIDATORS} validators"
        rows += [
            result.row(case, "counted", "transactions", "a job", [usage.transactions]),
            result.row(case, "counted", "gas", "million a job", [usage.gas / 1e6]),
            result.row(case, "counted", "blocks", "a job", [usage.blocks]),
        ]
    return rows


def limit_rows(seed: int) -> list[result.Row]:
    """Return the maximum swarm size under each limit, tightest first."""
    devices = sample_devices(1000, seed)
    links = sorted(device.up for device in devices)
    limits = {
        "default max_members": CollectiveOptions().max_members,
        "heartbeats take half of a median leader's uplink": find_max(
            lambda count: heartbeat_rate(count, leads=True) < links[500] / 2, 100_000
        ),
        "a step of a minute passes without a departure": int(MEAN_SESSION_SECONDS / 60),
    }
    return [
        result.row(what, "hydra", "limit", "members", [count])
        for what, count in sorted(limits.items(), key=lambda limit: limit[1])
    ]


def show(rows: Sequence[result.Row]) -> None:
    """Print one line per case and contender."""
    lines: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        value = row["median"]
        figure = f"{row['metric'].replace('_', ' ')} {value:,.{0 if value >= 100 else 2}f} {row['unit']}"
        lines.setdefault((row["case"], row["contender"]), []).append(figure)
    for (case, contender), figures in lines.items():
        print(f"{case:50}{contender:14}{'; '.join(figures)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="*", default=[27, 64], help="swarm sizes to simulate")
    parser.add_argument("--nodes", type=int, nargs="*", default=[100, 1000], help="DHT sizes to simulate")
    parser.add_argument("--steps", type=int, default=12, help="measured steps, after the warmup")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    MODE.announce()
    rows = limit_rows(options.seed) + chain_rows()
    rows += swarm_rows(options.members, options.steps, options.seed) + dht_rows(options.nodes, options.seed)
    print(__doc__.split("\n\n", 1)[1])
    show(rows)
    links = [device.up / MEGABIT for device in sample_devices(1000, options.seed)]
    print(f"\nMedian uplink: {statistics.median(links):.0f} Mbit/s. Mean session: {MEAN_SESSION_SECONDS / 3600:.0f} h.")
    result.write(options.json, "scale", rows, ("numpy",), seed=options.seed, mode=MODE)


if __name__ == "__main__":
    main()
