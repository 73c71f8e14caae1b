"""All-Reduce latency compared with gloo, with one process per rank on this machine.

    python -m benchmarks.allreduce [--peers N --mb M --codec C] [--tls | --plain] [--rounds 9]
        [--others PYTHON] [--json PATH]

`bare` is a reduce-scatter and all-gather over the bulk transport only. `recorded` is what paid trainers use: a
`Collective` with a roster, signed contributions, clipping, votes and a step record. gloo has neither encryption nor
fault tolerance, so it is the lower bound.
Contenders are interleaved by round, which lasts from the first rank's start to the last rank's finish. All ranks share
this machine's cores, so the results show the CPU cost per byte, not network performance.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from benchmarks.support import result
from benchmarks.workers import WORKERS
from harness.networks import Network
from harness.processes import receive
from hydra_node.allreduce.tensor.codec import CODECS

MODE = result.Mode.PAID
CASES = ((2, 100), (4, 4), (4, 100), (8, 16))
ELEMENTS_PER_MB = 250_000
OVERHEAD = "record overhead"
WARM_UP = 3
"""Rounds excluded from the results, during which members still allocate the buffers they later reuse."""


@dataclass(frozen=True)
class Contender:
    """An implementation, its transport (`tls` or `plain`) and its form (`bare` or `recorded`)."""

    name: str
    transport: str
    form: str
    codec: str = "fp32"

    @property
    def label(self) -> str:
        return f"{self.name} {self.transport} {self.form}"


GLOO = Contender("gloo", "plain", "bare")
HIVEMIND = Contender("hivemind", "tls", "bare")
TORCHFT = Contender("torchft", "plain", "bare")
PROGRAMS = {HIVEMIND: "allreduce_hivemind.py", TORCHFT: "allreduce_torchft.py"}
"""Contenders whose ranks are all launched by one script in `workers/`."""


class Group:
    """The processes of one contender, idle between rounds.

    gloo needs a file as `store`, and those in `PROGRAMS` their own `python`. With a `network`, each Hydra rank runs on
    a separate host.
    """

    def __init__(
        self,
        contender: Contender,
        peers: int,
        megabytes: int,
        *,
        store: Path = Path(),
        python: str = "",
        network: Network | None = None,
    ) -> None:
        self.contender = contender
        self.times: list[float] = []
        self.cpu: list[float] = []
        self._peers = peers
        self._numel = megabytes * ELEMENTS_PER_MB
        self._store = store
        self._python = python
        self._network = network
        self._ranks: list[subprocess.Popen[str]] = []

    def start(self) -> None:
        """Start the ranks and wait for their rendezvous."""
        if self.contender in PROGRAMS:
            program = str(WORKERS / PROGRAMS[self.contender])
            self._run([self._python, program, str(self._peers), str(self._numel)])
            self._receive()
            return
        if self.contender is GLOO:
            for rank in range(self._peers):
                self._start("gloo", rank, str(self._store))
        else:
            entry = "-"
            for rank in range(self._peers):
                host = self._network.address(rank) if self._network is not None else "127.0.0.1"
                self._start(self.contender.form, rank, self.contender.transport, self.contender.codec, host, entry)
                if rank == 0:
                    entry = self._receive()[0]["address"]
            addresses = [entry, *(reported["address"] for reported in self._receive(first=1))]
            self._broadcast(addresses)
        self._receive()

    def _start(self, kind: str, rank: int, *rest: str) -> None:
        arguments = (kind, str(rank), str(self._peers), str(self._numel), *rest)
        within = self._network.within(rank) if self._network is not None else []
        self._run([*within, sys.executable, "-m", "benchmarks.workers.allreduce", *arguments])

    def _run(self, command: list[str]) -> None:
        # A new session lets `close` kill child processes too. RUST_LOG silences torchft's per-step logging.
        rank = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            env={**os.environ, "RUST_LOG": "error"},
        )
        self._ranks.append(rank)

    def round(self) -> None:
        """Run and time one All-Reduce."""
        self._broadcast(True)
        reported = self._receive()
        self.times.append(max(each["ended"] for each in reported) - min(each["started"] for each in reported))
        if self.contender not in PROGRAMS:
            # PROGRAMS report no per-rank figures, and hivemind's results are never bit-identical.
            self.cpu.append(sum(each["cpu"] for each in reported))
            if len({each["check"] for each in reported}) != 1:
                raise SystemExit(f"the ranks of {self.contender.label} computed different results")

    def close(self) -> None:
        for rank in self._ranks:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
            rank.wait()

    def _broadcast(self, what: Any) -> None:
        for rank in self._ranks:
            assert rank.stdin is not None
            rank.stdin.write(json.dumps(what) + "\n")
            rank.stdin.flush()

    def _receive(self, first: int = 0) -> list[Any]:
        return [receive(rank, f"a process of {self.contender.label}") for rank in self._ranks[first:]]


@contextlib.contextmanager
def groups(
    contenders: list[Contender], peers: int, megabytes: int, *, python: str = "", network: Network | None = None
) -> Iterator[list[Group]]:
    """Start the ranks of all contenders, and kill them on exit."""
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        running = []
        for contender in contenders:
            store = Path(folder) / "store"
            group = Group(contender, peers, megabytes, store=store, python=python, network=network)
            stack.callback(group.close)
            group.start()
            running.append(group)
        yield running


def measure(contenders: list[Contender], peers: int, megabytes: int, rounds: int, python: str) -> list[dict[str, Any]]:
    with groups(contenders, peers, megabytes, python=python) as running:
        for _ in range(WARM_UP + rounds):
            for group in running:
                group.round()
        rows = []
        for group in running:
            rows.append(row(group.contender, peers, megabytes, "time", group.times[WARM_UP:]))
            if group.cpu:
                rows.append(row(group.contender, peers, megabytes, "cpu", group.cpu[WARM_UP:]))
        return rows + overheads(running, peers, megabytes)


def row(contender: Contender, peers: int, megabytes: int, metric: str, values: list[float]) -> dict[str, Any]:
    """Build a result row. `cpu` is the total CPU time of all ranks, which is robust to background load."""
    case = f"{peers}x{megabytes}MB {contender.transport} {contender.codec} {contender.form}"
    return result.row(case, contender.name, metric, "s", values)


def overheads(running: list[Group], peers: int, megabytes: int) -> list[dict[str, Any]]:
    """Return the relative overhead of recorded over bare rounds, for each transport."""
    ours = {
        (g.contender.transport, g.contender.form): g.times[WARM_UP:] for g in running if g.contender.name == "hydra"
    }
    rows = []
    for transport in ("plain", "tls"):
        bare, recorded = ours.get((transport, "bare"), []), ours.get((transport, "recorded"), [])
        if bare and recorded:
            shares = [more / less - 1 for less, more in zip(bare, recorded, strict=True)]
            rows.append(result.row(f"{peers}x{megabytes}MB {transport}", "hydra", OVERHEAD, "of the bare time", shares))
    return rows


def show(rows: list[dict[str, Any]]) -> None:
    floor = {row["metric"]: row for row in rows if row["contender"] == "gloo"}
    for row in rows:
        if row["metric"] == OVERHEAD:
            print(f"{row['case']:32}{OVERHEAD}: {row['median']:.0%} ({row['min']:.0%} to {row['max']:.0%})", flush=True)
            continue
        gloo = floor[row["metric"]]
        ratio, least = row["median"] / gloo["median"], row["min"] / gloo["min"]
        figures = "".join(f"{row[key]:9.3f}" for key in ("min", "median", "max"))
        print(f"{row['case']:32}{row['contender']:10}{row['metric']:5}{figures}{least:9.2f}{ratio:9.2f}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--peers", type=int)
    parser.add_argument("--mb", type=int)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--form", choices=("bare", "recorded"), action="append")
    parser.add_argument("--codec", choices=sorted(CODECS), default="fp32", help="codec of the recorded form")
    encryption = parser.add_mutually_exclusive_group()
    encryption.add_argument("--tls", action="store_true")
    encryption.add_argument("--plain", action="store_true")
    parser.add_argument("--others", default=os.environ.get("HYDRA_OTHERS", ""), help=result.OTHERS)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    MODE.announce()
    cases = ((arguments.peers or 4, arguments.mb or 100),) if arguments.peers or arguments.mb else CASES
    transports = ["tls"] if arguments.tls else ["plain"] if arguments.plain else ["plain", "tls"]
    forms = arguments.form or ["bare", "recorded"]
    ours = [
        Contender("hydra", transport, form, arguments.codec if form == "recorded" else "fp32")
        for form in forms
        for transport in transports
    ]
    print(f"{'':47}{'min':>9}{'median':>9}{'max':>9}{'/gloo min':>9}{'median':>9}   (seconds)")
    if not arguments.others:
        print("hivemind, torchft: skipped (pass an interpreter that has them with --others)")
    others = [GLOO, *PROGRAMS] if arguments.others else [GLOO]
    rows: list[dict[str, Any]] = []
    for peers, megabytes in cases:
        found = measure([*others, *ours], peers, megabytes, arguments.rounds, arguments.others)
        show(found)
        rows += found
    result.write(arguments.json, "allreduce", rows, ("torch", "numpy", "blake3"), mode=MODE)


def run(program: Callable[[], None]) -> None:
    """Run `program`, turning SIGINT and SIGTERM into a quiet exit that cleans up the ranks."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        program()
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    run(main)
