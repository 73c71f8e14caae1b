"""How much faster 16 phones make a gateway: `python -m benchmarks.gateway [--seed N] [--json PATH]`.

The pool and the ledger are the real ones. The phones, the model and the chain are simulated (`harness.virtual_phones`).
The gateway is one of two trainers, with 64 micro-batches in each of a job's 300 steps, and the job has the stake that
`job create` chooses for the default reward. Times and sizes are those of MiniLM with LoRA of rank 8 at 512 tokens, as
`benchmarks.browser_speed` measures them. Each phone has 10 Mbit/s in each direction and a round trip of 50 ms. Its
speed is up to 20% off the measured one, and each of its times varies by 10%. The gateway's link is unlimited.

- `invited` phones have the default cap, and `strangers` are new. `returning` ones have worked for job after job until
  all have a full bond; each job ends before the next begins.
- `speedup` is the gateway's time alone over its time with phones, in the first steps of a job, trials included. The CPU
  time that the pool really takes to hash, add and record full-size vectors is added to the second.
- `checked` is the fraction of the accepted results that the gateway recomputes, and `late` the fraction of the assigned
  work that arrives too late to be paid.
- `income` is what the gateway keeps in a second, against computing alone.
- `first_bond` and `all_bonds` are the hours of training until one phone, or all, are checked at the lowest rate.
"""

import argparse
import itertools
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from benchmarks.support import result
from harness.specs import UNKNOWN_DIGEST
from harness.virtual_phones import Device, Phone, VirtualGateway, invite, visitor
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.layout import MicroBatch
from hydra_node.compute.engine.model import Gradient, empty_trace
from hydra_node.compute.spec import TrainingSpec
from hydra_node.gateway.compute.pool import ComputeOptions
from hydra_node.gateway.devices import DEFAULT_CAP
from hydra_node.gateway.pay.bonds import WageTerms
from hydra_node.gateway.pay.ledger import PayoutBook
from hydra_node.protocol.jobs import pace, pricing
from hydra_node.protocol.jobs.job import StoredJob

MODE = result.Mode.LOCAL
PARAMETERS = 483_466
NATIVE_SECONDS, BROWSER_SECONDS = 0.67, 1.26  # for one micro-batch
PHONES = 16
LINK_SPEED = 10e6 / 8
MICRO_BATCHES, ROWS = 64, 8
SHARE = MICRO_BATCHES * ROWS
STEPS, MEASURED_STEPS = 300, 30
HYDRA = 10**18
MARKET = pricing.Market(84532, 5, HYDRA, least_fee=20 * HYDRA, usual_stake=100 * HYDRA, highest_stake=10_000 * HYDRA)
REWARD = 2000 * HYDRA
OPTIONS = ComputeOptions()
CASES = ("invited", "returning", "strangers")
UNITS = {"first_bond": "h", "all_bonds": "h"}


def default_job(native_seconds: float) -> StoredJob:
    spec = TrainingSpec.make(
        dataset="simulated",
        program="simulated",
        first_gradient=UNKNOWN_DIGEST,
        optimizer={"name": "adamw", "lr": 1e-3},
        parameters=PARAMETERS,
        global_batch=2 * SHARE,
        steps=STEPS,
        seed=1,
        audit_rate=0.05,
        min_trainers=2,
        browsers=True,
    )
    return StoredJob(1, spec, pricing.price(spec, ROWS / native_seconds, MARKET, REWARD).terms)


def constant_model(size: int) -> Any:
    """Return a stand-in for a model, whose every gradient is the same."""
    term = Gradient(np.ones(size, np.float32), 1.0, empty_trace())
    batches = [MicroBatch(0, {}, ROWS)] * MICRO_BATCHES
    program = SimpleNamespace(micro_batches=lambda _: batches, gradient_operations=lambda _: 1)
    vector = np.zeros(size, np.float32)
    return SimpleNamespace(program=program, parameters=vector, vector=vector.copy, micro_gradient=lambda _: term)


@dataclass
class Simulation:
    """Consecutive jobs of one gateway and the same phones."""

    ledger: PayoutBook
    arguments: argparse.Namespace
    job: StoredJob
    job_id: int = 0

    @property
    def terms(self) -> WageTerms:
        return WageTerms.of(self.job, OPTIONS.commission)

    def next_job(self, vector_size: int) -> tuple[VirtualGateway, list[Phone]]:
        self.job_id += 1
        terms = self.ledger.open_job(self.job_id, self.terms)
        seed = 1000 * self.arguments.seed + self.job_id
        model = constant_model(vector_size)
        gateway = VirtualGateway(model, self.ledger, self.job_id, terms, options=OPTIONS, seed=seed)
        gateway.seconds = self.arguments.native_seconds
        transfer = 4 * PARAMETERS / LINK_SPEED
        seconds = (self.arguments.browser_seconds * np.linspace(0.8, 1.2, PHONES)).tolist()
        return gateway, [gateway.connect(n, Device(each, transfer, transfer)) for n, each in enumerate(seconds)]

    def train(self, gateway: VirtualGateway, steps: int) -> Iterator[None]:
        """Take steps, and yield whenever a segment has been certified, which happens one segment later."""
        segment = pace.segment_steps(self.job.spec, self.job.terms)
        for step in range(steps):
            gateway.step = step
            gateway.gradient(cast(Samples, None))
            if step >= 2 * segment and step % segment == 0:
                self.ledger.certify(self.job_id, dict.fromkeys(range(step - 2 * segment, step - segment), SHARE))
                yield

    def earn_bonds(self) -> dict[str, float]:
        """Run jobs until every phone has a full bond. The vectors are short, but take as long to send."""
        enough = (1 - OPTIONS.check_rate) * self.terms.liability
        hours = 0.0
        figures: dict[str, float] = {}
        while "all_bonds" not in figures:
            gateway, phones = self.next_job(vector_size=1)
            bonded = 0
            for _ in self.train(gateway, STEPS):
                backing = self.ledger.pledge(self.job_id, [phone.visitor for phone in phones])
                bonded = sum(wei >= enough for wei in backing.values())
                for name in itertools.compress(("first_bond", "all_bonds"), (bonded, bonded == PHONES)):
                    figures.setdefault(name, hours + gateway.now / 3600)
                    figures.setdefault(f"{name}_job", self.job_id)
            hours += gateway.now / 3600
            self.ledger.close_job(self.job_id, STEPS, STEPS * SHARE * self.terms.rate)
            print(f"job {self.job_id}: {bonded} phones have a full bond", file=sys.stderr)
        return figures

    def measure(self) -> dict[str, float]:
        gateway, phones = self.next_job(PARAMETERS)
        started = time.process_time()
        list(self.train(gateway, MEASURED_STEPS))
        seconds = gateway.now + time.process_time() - started
        book = self.ledger.books()[self.job_id]
        speedup = MEASURED_STEPS * MICRO_BATCHES * gateway.seconds / seconds
        kept = 1 - book.terms.wage(book.delegated) / (MEASURED_STEPS * SHARE * book.terms.rate)
        return {
            "speedup": speedup,
            "checked": book.checked / max(1, book.delegated),
            "late": 1 - book.delegated / max(1, sum(phone.assigned for phone in phones)),
            "income": kept * speedup,
        }


def run_case(case: str, arguments: argparse.Namespace) -> dict[str, float]:
    with tempfile.TemporaryDirectory() as folder, PayoutBook.opened(Path(folder) / "ledger.sqlite") as ledger:
        simulation = Simulation(ledger, arguments, default_job(arguments.native_seconds))
        if case == "invited":
            for number in range(PHONES):
                invite(ledger, visitor(number).signer, int(DEFAULT_CAP) * HYDRA)
        bonding = simulation.earn_bonds() if case == "returning" else {}
        return simulation.measure() | bonding


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--case", choices=CASES, action="append", help="default: all")
    add("--native-seconds", type=float, default=NATIVE_SECONDS, help="the gateway's time for a micro-batch")
    add("--browser-seconds", type=float, default=BROWSER_SECONDS, help="a phone's time for a micro-batch")
    add("--seed", type=int, default=1)
    add("--json", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    MODE.announce()
    job = default_job(arguments.native_seconds)
    liability = WageTerms.of(job, OPTIONS.commission).liability
    print(f"stake {job.terms.stake / HYDRA:.0f} HYDRA, full bond {liability / HYDRA:.0f} HYDRA")
    rows = []
    for case in arguments.case or CASES:
        for metric, value in run_case(case, arguments).items():
            rows.append(result.row(case, "gateway", metric, UNITS.get(metric, ""), [value]))
            print(f"{case:12}{metric:16}{value:8.3f} {UNITS.get(metric, '')}", flush=True)
    result.write(arguments.json, "gateway", rows, ("numpy",), mode=MODE)


if __name__ == "__main__":
    main()
