"""What a million samples cost: `python -m benchmarks.cost [--members 8 16] [--json PATH]`.

The machines of `benchmarks.scale` train the same model at the prices of the demo (`hydra_node.demo.participants`), 64 samples
each a step. Beside Hydra stands a parameter server that everybody sends the gradient to and gets the sum from: once the
machine among them that sends fastest, once a rented one with 1 Gbit/s each way.

What this does not show: the server's rent and power, and what happens when it fails; what a token or gas is worth
anywhere; nor what the server lacks: nobody checks its workers' gradients, and all must trust it. Bytes are those of
messages; TCP and TLS add a few in a hundred.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks import gas, result
from benchmarks.devices import MEGABIT, Device, draw
from benchmarks.scale import EVERY_STEP, VALIDATORS, audited, drive, show
from benchmarks.virtual_swarm import Job, Line
from hydra_node.demo.participants import HYDRA, TERMS

MILLION = 1_000_000
RENTED = Device(down=1000 * MEGABIT, up=1000 * MEGABIT, last_mile=0.0, place=0, per_sample=1.0)


@dataclass(frozen=True, slots=True)
class Prices:
    """Of a million samples: tokens for trainers and auditors; transactions and gas; gigabytes that auditors fetch."""

    trainers: float
    auditors: float
    bill: gas.Bill
    audited: float


def prices(members: int, job: Job, validators: int = VALIDATORS) -> Prices:
    """At the demo's terms, for a job that goes on for long: what happens once a job is left out."""
    steps = MILLION / (members * job.samples)
    rounds = steps / TERMS.round_steps
    one = gas.settlement(members, validators)
    return Prices(
        MILLION * TERMS.rate_per_sample / HYDRA,
        rounds * validators * TERMS.audit_fee / HYDRA,
        gas.Bill(round(rounds * one.transactions), round(rounds * one.gas)),
        steps * validators * audited(members) * job.size / 1e9,
    )


def serve(devices: Sequence[Device], server: Device, job: Job) -> float:
    """Seconds of a step with a parameter server: it sends the sum once it has everybody's gradient.

    Shares are such that all are done computing at once.
    """
    computing = len(devices) * job.samples / sum(1 / device.per_sample for device in devices)
    incoming, outgoing = Line(server.down), Line(server.up)
    arrivals = sorted(computing + job.size / device.up + device.delay(server) for device in devices)
    for arrival in arrivals:
        complete = max(arrival, incoming.carry(job.size, arrival - job.size / server.down, large=True))
    return max(
        max(outgoing.carry(job.size, complete, large=True), complete + job.size / device.down) + server.delay(device)
        for device in devices
    )


def rows_of(members: int, steps: int, seed: int) -> list[result.Row]:
    devices = draw(members, seed)
    job = EVERY_STEP
    needed = MILLION / (members * job.samples)
    case = f"{members} members"
    swarm = drive(devices, job, steps)
    price = prices(members, job)
    fastest = max(devices, key=lambda device: device.up)
    rows = [
        result.row(case, "hydra", "step_time", "s", [swarm.seconds]),
        result.row(case, "hydra", "traffic", "GB a million samples", [needed * sum(swarm.sent) / 1e3]),
        result.row(case, "hydra", "audit_traffic", "GB a million samples", [price.audited]),
        result.row(case, "hydra", "pay_of_trainers", "HYDRA a million samples", [price.trainers]),
        result.row(case, "hydra", "pay_of_auditors", "HYDRA a million samples", [price.auditors]),
        result.row(case, "hydra", "transactions", "a million samples", [price.bill.transactions]),
        result.row(case, "hydra", "gas", "million a million samples", [price.bill.gas / 1e6]),
    ]
    # the fastest machine serves and does not train
    others = [device for device in devices if device is not fastest]
    for name, server, workers in (
        ("home server", fastest, others),
        ("rented server", RENTED, devices),
    ):
        mine = replace(job, samples=round(job.samples * members / len(workers)))
        rows += [
            result.row(case, name, "step_time", "s", [serve(workers, server, mine)]),
            result.row(case, name, "traffic", "GB a million samples", [needed * 2 * len(workers) * job.size / 1e9]),
        ]
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="+", default=[8, 16])
    parser.add_argument("--steps", type=int, default=2, help="steps that count, after a first one")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the report here")
    options = parser.parse_args()
    rows = []
    for members in options.members:
        rows += rows_of(members, options.steps, options.seed)
        print(f"{members} members are done", file=sys.stderr, flush=True)
    print(__doc__.split("\n\n", 1)[1])
    show(rows)
    result.write(options.json, "cost", rows, ("numpy",), seed=options.seed)


if __name__ == "__main__":
    main()
