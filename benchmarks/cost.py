"""Cost per million samples: `python -m benchmarks.cost [--members 8 16] [--json PATH]`.

The machines and model of `benchmarks.scale` train at the demo's prices (`hydra_node.demo.participants`) with a local
batch of 64. The baseline is a parameter server, either on the machine with the fastest uplink or on a rented one with
a symmetric 1 Gbit/s link.

Not modeled: the server's rent, power and failures, and the market price of tokens and gas. The baseline also verifies
no gradients and must be trusted. Traffic counts message bytes; TCP and TLS add a few percent.
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from benchmarks.scale import EVERY_STEP, VALIDATORS, audited, show, simulate
from benchmarks.support import gas, result
from benchmarks.support.devices import MEGABIT, Device, sample_devices
from benchmarks.support.virtual_swarm import Job, Link
from hydra_node.demo.participants import HYDRA, TERMS

MILLION = 1_000_000
RENTED = Device(down=1000 * MEGABIT, up=1000 * MEGABIT, last_mile=0.0, place=0, per_sample=1.0)


@dataclass(frozen=True, slots=True)
class Prices:
    """Costs per million samples: HYDRA for trainers and auditors, on-chain usage, and audit traffic in GB."""

    trainers: float
    auditors: float
    usage: gas.ChainUsage
    audited: float


def prices(members: int, job: Job, validators: int = VALIDATORS) -> Prices:
    """Return the steady-state costs under the demo's terms, excluding one-time costs per job."""
    steps = MILLION / (members * job.samples)
    rounds = steps / TERMS.round_steps
    one = gas.settlement(members, validators)
    return Prices(
        MILLION * TERMS.rate_per_sample / HYDRA,
        steps / TERMS.steps * TERMS.training_fee / HYDRA,
        gas.ChainUsage(round(rounds * one.transactions), round(rounds * one.gas)),
        steps * validators * audited(members) * job.size / 1e9,
    )


def parameter_server_time(devices: Sequence[Device], server: Device, job: Job) -> float:
    """Return the step time in seconds with a parameter server, which broadcasts the sum once it has all gradients.

    Local batches are sized so that all workers finish computing at the same time.
    """
    computing = len(devices) * job.samples / sum(1 / device.per_sample for device in devices)
    incoming, outgoing = Link(server.down), Link(server.up)
    arrivals = sorted(computing + job.size / device.up + device.delay(server) for device in devices)
    for arrival in arrivals:
        complete = max(arrival, incoming.transmit(job.size, arrival - job.size / server.down, large=True))
    return max(
        max(outgoing.transmit(job.size, complete, large=True), complete + job.size / device.down) + server.delay(device)
        for device in devices
    )


def rows_of(members: int, steps: int, seed: int) -> list[result.Row]:
    devices = sample_devices(members, seed)
    job = EVERY_STEP
    needed = MILLION / (members * job.samples)
    case = f"{members} members"
    swarm = simulate(devices, job, steps)
    price = prices(members, job)
    fastest = max(devices, key=lambda device: device.up)
    rows = [
        result.row(case, "hydra", "step_time", "s", [swarm.seconds]),
        result.row(case, "hydra", "traffic", "GB a million samples", [needed * sum(swarm.sent) / 1e3]),
        result.row(case, "hydra", "audit_traffic", "GB a million samples", [price.audited]),
        result.row(case, "hydra", "pay_of_trainers", "HYDRA a million samples", [price.trainers]),
        result.row(case, "hydra", "pay_of_auditors", "HYDRA a million samples", [price.auditors]),
        result.row(case, "hydra", "transactions", "a million samples", [price.usage.transactions]),
        result.row(case, "hydra", "gas", "million a million samples", [price.usage.gas / 1e6]),
    ]
    # the fastest machine serves and does not train
    others = [device for device in devices if device is not fastest]
    for name, server, workers in (
        ("home server", fastest, others),
        ("rented server", RENTED, devices),
    ):
        mine = replace(job, samples=round(job.samples * members / len(workers)))
        rows += [
            result.row(case, name, "step_time", "s", [parameter_server_time(workers, server, mine)]),
            result.row(case, name, "traffic", "GB a million samples", [needed * 2 * len(workers) * job.size / 1e9]),
        ]
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--members", type=int, nargs="+", default=[8, 16])
    parser.add_argument("--steps", type=int, default=2, help="measured steps, after one warmup step")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", type=Path, help="write the results to this file")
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
