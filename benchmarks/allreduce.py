"""How long an All-Reduce takes, beside gloo in the same run: every rank is a process, all on this machine.

    python -m benchmarks.allreduce [--peers N --mb M --codec C] [--tls | --plain] [--rounds 9]
        [--others PYTHON] [--json PATH]

`bare` is a reduce-scatter and an all-gather over our payload connections alone; `recorded` is what trainers use: a
`Collective` with digests, votes and record. gloo neither encrypts nor survives anything, so it is the floor.
Contenders alternate round by round; a round lasts from the first rank's start to the last one's end. All ranks share
this machine's cores, so the figures say what a byte costs, not how fast a network would be.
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

from benchmarks import result
from benchmarks.networks import Network
from benchmarks.processes import hear
from hydra_node.collective.tensor.codec import CODECS

CASES = ((2, 100), (4, 100), (8, 16))
NUMBERS_A_MB = 250_000
OVERHEAD = "record overhead"
WARM_UP = 3
"""Rounds that are not counted: until then members still ask the system for memory, which they use again later."""


@dataclass(frozen=True)
class Contender:
    """Who adds up, and how: `tls` or `plain`, `bare` or `recorded`."""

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
"""Contenders whose ranks one program of their own starts."""


class Group:
    """The processes of one contender; they do nothing between rounds.

    gloo needs a file as `store`, those in `PROGRAMS` their own `python`; in a `network` each of Hydra's ranks has its
    own host.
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
        self._numbers = megabytes * NUMBERS_A_MB
        self._store = store
        self._python = python
        self._network = network
        self._ranks: list[subprocess.Popen[str]] = []

    def start(self) -> None:
        """Starts the ranks and waits until all know each other."""
        if self.contender in PROGRAMS:
            program = str(Path(__file__).with_name(PROGRAMS[self.contender]))
            self._run([self._python, program, str(self._peers), str(self._numbers)])
            self._hear()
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
                    entry = self._hear()[0]["address"]
            addresses = [entry, *(said["address"] for said in self._hear(first=1))]
            self._tell(addresses)
        self._hear()

    def _start(self, kind: str, rank: int, *rest: str) -> None:
        arguments = (kind, str(rank), str(self._peers), str(self._numbers), *rest)
        within = self._network.within(rank) if self._network is not None else []
        self._run([*within, sys.executable, "-m", "benchmarks.allreduce_worker", *arguments])

    def _run(self, command: list[str]) -> None:
        # a session of its own, because some have children that would outlive them; torchft tells much of each step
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
        """One All-Reduce."""
        self._tell(True)
        said = self._hear()
        self.times.append(max(each["ended"] for each in said) - min(each["started"] for each in said))
        if self.contender not in PROGRAMS:
            # those keep their ranks to themselves, and hivemind's never end alike
            self.cpu.append(sum(each["cpu"] for each in said))
            if len({each["check"] for each in said}) != 1:
                raise SystemExit(f"the ranks of {self.contender.label} do not end alike")

    def close(self) -> None:
        for rank in self._ranks:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(rank.pid, signal.SIGKILL)
            rank.wait()

    def _tell(self, what: Any) -> None:
        for rank in self._ranks:
            assert rank.stdin is not None
            rank.stdin.write(json.dumps(what) + "\n")
            rank.stdin.flush()

    def _hear(self, first: int = 0) -> list[Any]:
        return [hear(rank, f"a process of {self.contender.label}") for rank in self._ranks[first:]]


@contextlib.contextmanager
def groups(
    contenders: list[Contender], peers: int, megabytes: int, *, python: str = "", network: Network | None = None
) -> Iterator[list[Group]]:
    """All ranks, ready to begin."""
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
    """The rows of each contender."""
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
    """`cpu` is the processor time of all ranks together: it says what a round costs also on a busy machine."""
    case = f"{peers}x{megabytes}MB {contender.transport} {contender.codec} {contender.form}"
    return result.row(case, contender.name, metric, "s", values)


def overheads(running: list[Group], peers: int, megabytes: int) -> list[dict[str, Any]]:
    """How much more time a recorded round takes than the bare one beside it, over each transport."""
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
    parser.add_argument("--codec", choices=sorted(CODECS), default="fp32", help="of the recorded form")
    encryption = parser.add_mutually_exclusive_group()
    encryption.add_argument("--tls", action="store_true")
    encryption.add_argument("--plain", action="store_true")
    parser.add_argument("--others", default=os.environ.get("HYDRA_OTHERS", ""), help=result.OTHERS)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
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
        print("hivemind, torchft: absent (name a Python that has them with --others)")
    others = [GLOO, *PROGRAMS] if arguments.others else [GLOO]
    rows: list[dict[str, Any]] = []
    for peers, megabytes in cases:
        found = measure([*others, *ours], peers, megabytes, arguments.rounds, arguments.others)
        show(found)
        rows += found
    result.write(arguments.json, "allreduce", rows, ("torch", "numpy", "blake3"))


def run(program: Callable[[], None]) -> None:
    """Ends the ranks and says nothing when somebody interrupts or ends the program."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        program()
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    run(main)
