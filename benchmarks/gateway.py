"""How much faster 16 invited phones make a gateway: `python -m benchmarks.gateway [--seed N] [--json PATH]`.

The pool and the ledger are the real ones. The phones, the model and the chain are simulated (`harness.virtual_phones`).
The gateway is one of two trainers, with 64 micro-batches in each step.
Times and sizes are those of MiniLM with LoRA of rank 8 at 512 tokens, as
`benchmarks.browser_speed` measures them. Each phone has 10 Mbit/s in each direction and a round trip of 50 ms. Its
speed is up to 20% off the measured one, and each of its times varies by 10%. The gateway's link is unlimited.

- `speedup` is the gateway's time alone over its time with phones, in the first steps of a job, trials included. The CPU
  time that the pool really takes to hash, add and record full-size vectors is added to the second.
- `checked` is the fraction of the accepted results that the gateway recomputes, and `late` the fraction of the assigned
  work that arrives too late to be paid.
- `income` is what the gateway keeps in a second, against computing alone.
"""

import argparse
import tempfile
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import numpy as np

from benchmarks.support import result
from harness.virtual_phones import Device, VirtualGateway, account_of, invite
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.manifest import MicroBatch
from hydra_node.compute.engine.model import Gradient, empty_trace
from hydra_node.gateway.compute.pool import ComputeOptions
from hydra_node.gateway.pay.ledger import BrowserLedger, WageTerms

MODE = result.Mode.LOCAL
PARAMETERS = 483_466
NATIVE_SECONDS, BROWSER_SECONDS = 0.67, 1.26  # for one micro-batch
PHONES = 16
LINK_SPEED = 10e6 / 8
MICRO_BATCHES, ROWS = 64, 8
SHARE = MICRO_BATCHES * ROWS
STEPS = 30
OPTIONS = ComputeOptions()
JOB, TERMS = 1, WageTerms(10**15, OPTIONS.commission)


def constant_model(size: int) -> Any:
    """Return a stand-in for a model, whose every gradient is the same."""
    term = Gradient(np.ones(size, np.float32), 1.0, empty_trace())
    batches = [MicroBatch(0, {}, ROWS)] * MICRO_BATCHES
    program = SimpleNamespace(micro_batches=lambda _: batches, gradient_operations=lambda _: 1)
    vector = np.zeros(size, np.float32)
    return SimpleNamespace(program=program, parameters=vector, vector=vector.copy, micro_gradient=lambda _: term)


def measure(ledger: BrowserLedger, arguments: argparse.Namespace) -> dict[str, float]:
    ledger.open_job(JOB, TERMS)
    gateway = VirtualGateway(constant_model(PARAMETERS), ledger, JOB, options=OPTIONS, seed=arguments.seed)
    gateway.seconds = arguments.native_seconds
    transfer = 4 * PARAMETERS / LINK_SPEED
    phones = []
    for number, computing in enumerate(arguments.browser_seconds * np.linspace(0.8, 1.2, PHONES)):
        invite(ledger, account_of(number))
        phones.append(gateway.connect(number, Device(float(computing), transfer, transfer)))

    started = time.process_time()
    for step in range(STEPS):
        gateway.step = step
        gateway.gradient(cast(Samples, None))
    seconds = gateway.now + time.process_time() - started

    book = ledger.payrolls()[JOB]
    speedup = STEPS * MICRO_BATCHES * gateway.seconds / seconds
    kept = 1 - TERMS.wage(book.delegated) / (STEPS * SHARE * TERMS.rate)
    return {
        "speedup": speedup,
        "checked": book.checked / max(1, book.delegated),
        "late": 1 - book.delegated / max(1, sum(phone.assigned for phone in phones)),
        "income": kept * speedup,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--native-seconds", type=float, default=NATIVE_SECONDS, help="the gateway's time for a micro-batch")
    add("--browser-seconds", type=float, default=BROWSER_SECONDS, help="a phone's time for a micro-batch")
    add("--seed", type=int, default=1)
    add("--json", type=Path, help="write the results to this file")
    arguments = parser.parse_args()
    MODE.announce()
    with tempfile.TemporaryDirectory() as folder, BrowserLedger.opened(Path(folder) / "ledger.sqlite") as ledger:
        figures = measure(ledger, arguments)
    rows = []
    for metric, value in figures.items():
        rows.append(result.row("invited", "gateway", metric, "", [value]))
        print(f"{metric:16}{value:8.3f}")
    result.write(arguments.json, "gateway", rows, ("numpy",), mode=MODE)


if __name__ == "__main__":
    main()
