"""How far the design goes: `python -m benchmarks.scale [--members 8 16 27] [--nodes 100 1000] [--json PATH]`.

Simulated machines in people's homes (`benchmarks.devices` names the measurements behind them) train a model of 2.5
million parameters and agree on every step, or on every 500th. The real members of a swarm are driven in virtual time;
what 1,000 and 10,000 would take is computed from the messages that they would send, and so it is for the driven
ones, to compare. DHTs of real nodes are driven, too, and extrapolated. The chain's part is counted with docs/reference/gas.md.
The first lines say how many members each bound lets in; swarms beyond them are driven as if they were lifted.

Useful work is the part of all machines' time that went into samples which count.

What this does not show: a real network (no congestion between homes, no lost payloads, no relays), processors that are
busy with the protocol itself, machines that come or leave during a step, and whether a model learns as well from such
large batches.
"""

import argparse
import asyncio
import math
import statistics
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from benchmarks import gas, result
from benchmarks.computed_swarm import beats, decision, expected, largest, plan, travels
from benchmarks.devices import MEGABIT, STAY, Device, draw
from benchmarks.virtual_dht import World
from benchmarks.virtual_swarm import Job, StalledError, Swarm
from hydra_node.collective.options import Options
from hydra_node.collective.runtime.driver import LONGEST_SEARCH_SECONDS
from hydra_node.collective.tensor.sharding import LARGEST
from hydra_node.demo.participants import TERMS
from hydra_node.p2p.dht.record_store import MAX_PUBLISHERS

FULL = (100, 1_000, 10_000)
EVERY_STEP = Job()
SELDOM = Job(samples=500 * EVERY_STEP.samples)
JOBS = {"every step": EVERY_STEP, "every 500 steps": SELDOM}
VALIDATORS = 3
FAST = Device(down=1e9, up=1e9, last_mile=0.01, place=0, per_sample=1e-5)
LOOKUPS = 100
PATIENCE = 300.0
"""Seconds without a step after which a swarm counts as stuck."""


@dataclass(frozen=True, slots=True)
class Cost:
    """A step: `seconds`, the share of all machines' time that went into counted samples, megabytes sent by member."""

    seconds: float
    useful: float
    sent: Sequence[float]


def drive(devices: Sequence[Device], job: Job, steps: int) -> Cost:
    """What steps cost the real members, after a first one."""
    swarm = Swarm(devices, job, bounded=False)
    swarm.run(1, PATIENCE)
    began, before = swarm.steps[-1].at, [machine.sent.total() for machine in swarm.machines.values()]
    swarm.run(steps, PATIENCE)
    seconds = swarm.steps[-1].at - began
    useful = sum(step.computed for step in swarm.steps[1:]) / seconds / len(devices)
    sent = [
        (machine.sent.total() - earlier) / steps / 1e6
        for machine, earlier in zip(swarm.machines.values(), before, strict=True)
    ]
    return Cost(seconds / steps, useful, sent)


def compute(devices: Sequence[Device], job: Job) -> Cost:
    """What a step should cost."""
    step = expected(devices, job)
    return Cost(step.seconds, step.computing / step.seconds, [size / 1e6 for size in step.sent])


def swarm_rows(members: Sequence[int], steps: int, seed: int) -> list[result.Row]:
    rows = []
    for count in sorted({*members, *FULL}):
        devices = draw(count, seed)
        for name, job in JOBS.items():
            case = f"{count} members, {name}"
            costs = {"computed": compute(devices, job)}
            if count in members:
                try:
                    costs = {"driven": drive(devices, job, steps), **costs}
                except StalledError:
                    rows.append(result.row(case, "driven", "stuck", "s without a step", [PATIENCE]))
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
    """What a DHT costs: datagrams and kilobytes a node and minute while nobody looks anything up; and a lookup."""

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
    # young nodes publish again and again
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
    """What a DHT of so many real nodes costs, in which one datagram in twenty is lost."""
    loads: list[Load] = []

    async def scenario(world: World) -> None:
        loads.append(await _load(world, nodes))

    World(seed).run(scenario)
    return loads[0]


def extrapolated(few: tuple[int, float], many: tuple[int, float], count: int) -> float:
    """What grows with the logarithm of the number of nodes."""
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
    # every member of a swarm looks for the others again and again, under one key
    rows += [
        result.row(f"DHT of {count}", "counted", "search", "questions/s to a keeper", [count / LONGEST_SEARCH_SECONDS])
        for count in FULL
    ]
    return rows


def chain_rows() -> list[result.Row]:
    rows = []
    for count in FULL:
        bill = gas.settlement(count, VALIDATORS)
        case = f"{count} trainers, {VALIDATORS} validators"
        rows += [
            result.row(case, "counted", "transactions", "a round", [bill.transactions]),
            result.row(case, "counted", "gas", "million a round", [bill.gas / 1e6]),
            result.row(case, "counted", "blocks", "a round", [bill.blocks]),
        ]
    return rows


def commits(members: int) -> bool:
    """Whether so many members on fast machines agree on a step, with all bounds in force."""
    try:
        Swarm([FAST] * members, EVERY_STEP).run(1, patience=60)
    except StalledError:
        return False
    return True


def audited(members: int) -> float:
    """Vectors of a step that an auditor fetches at the demo's terms: the result, and the contributions that are drawn,
    each for its own gradient or with all others for the sums (docs/explanation/audit.md)."""
    return 1 + members * (1 - (1 - TERMS.audit_rate) ** 2)


def limit_rows(seed: int) -> list[result.Row]:
    """How many members each bound lets in, the narrowest first."""
    devices = draw(1000, seed)
    links = sorted(device.up for device in devices)
    download = statistics.median(device.down for device in devices)
    limits = {
        "one group agrees on a step": largest(commits, LARGEST),
        "usual setting of max_members": Options().max_members,
        "seats of staked trainers, all jobs together": gas.bound("StakeManager", "MAX_OPERATORS"),
        "members that the DHT keeps under a swarm's key": MAX_PUBLISHERS,
        "a decision fits into a message": largest(lambda count: travels(decision(count)), 1000),
        "a plan is accepted": largest(lambda count: travels(plan(count)), 1000),
        "trainers of a job": gas.bound("TrainingRegistry", "MAX_TRAINERS"),
        "signs of life leave room on 9 of 10 links": largest(lambda count: beats(count) < links[100], 100_000),
        "an auditor at home keeps up with a step a minute": largest(
            lambda count: audited(count) * EVERY_STEP.size < 60 * download, 100_000
        ),
        "a step of a minute passes without a departure": int(STAY / 60),
    }
    return [
        result.row(what, "hydra", "limit", "members", [count])
        for what, count in sorted(limits.items(), key=lambda limit: limit[1])
    ]


def show(rows: Sequence[result.Row]) -> None:
    """A line for each case and contender."""
    lines: dict[tuple[str, str], list[str]] = {}
    for row in rows:
        value = row["median"]
        figure = f"{row['metric'].replace('_', ' ')} {value:,.{0 if value >= 100 else 2}f} {row['unit']}"
        lines.setdefault((row["case"], row["contender"]), []).append(figure)
    for (case, contender), figures in lines.items():
        print(f"{case:50}{contender:14}{'; '.join(figures)}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="*", default=[8, 16, 27], help="swarms that are driven")
    parser.add_argument("--nodes", type=int, nargs="*", default=[100, 1000], help="DHTs that are driven")
    parser.add_argument("--steps", type=int, default=2, help="steps that count, after a first one")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    rows = limit_rows(options.seed) + chain_rows()
    rows += swarm_rows(options.members, options.steps, options.seed) + dht_rows(options.nodes, options.seed)
    print(__doc__.split("\n\n", 1)[1])
    show(rows)
    links = [device.up / MEGABIT for device in draw(1000, options.seed)]
    stay = f"stay {STAY / 3600:.0f} hours on average"
    print(f"\nMachines send {statistics.median(links):.0f} Mbit/s in the middle, and {stay}.")
    result.write(options.json, "scale", rows, ("numpy",), seed=options.seed)


if __name__ == "__main__":
    main()
