"""One training script under DDP, torchft, hivemind and Hydra: the time per step, and the time lost to a kill.

    python -m benchmarks.training [--others PYTHON] [--rounds 3] [--steps 6] [--json PATH]

Each process has one torch thread, and all retain freed memory as Hydra's do. Contenders are interleaved and restarted
every round, because speed can differ by 20% between processes. Step times are for two members; hivemind's steps
overshoot the global batch, so its time is scaled to that batch. In the second case, one of three members is killed in
the middle of a step. The loss is how much longer the next steps take than as many samples do later. DDP saves a
checkpoint in every step there, and torchrun restarts it. All members share this machine, so the network costs nothing.
"""

import argparse
import contextlib
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks.support import result
from benchmarks.workers import WORKERS
from benchmarks.workers.training import BATCH

MODE = result.Mode.UNPAID
WARM_UP_STEPS = 3
RECOVERY_STEPS = 3
THIRD_PARTY = ("torchft", "hivemind")
_ENVIRONMENT = {"MALLOC_MMAP_THRESHOLD_": str(2**27), "MALLOC_TRIM_THRESHOLD_": str(2**31 - 1), "RUST_LOG": "error"}


class Interval(NamedTuple):
    """A stretch of training, with its work in global batches."""

    seconds: float
    batches: float

    @property
    def seconds_per_batch(self) -> float:
        return self.seconds / self.batches


class Group:
    """The members of one contender, which all write to one pipe.

    Attributes:
        pids: The process of each rank.
    """

    def __init__(self, stack: contextlib.ExitStack, library: str, members: int, python: str, *, saves: bool) -> None:
        self._stack = stack
        self._library = library
        self._samples = 0  # reported only by a library that has no fixed global batch
        self._stepped_at = 0.0
        self.pids: dict[int, int] = {}
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._log = folder / "log"
        reading, writing = os.pipe()
        self._lines = stack.enter_context(os.fdopen(reading))
        script = [str(WORKERS / "training.py"), library, str(members)]
        if library == "ddp":
            options = ["--standalone", f"--nproc-per-node={members}", "--max-restarts=1"]
            files = [str(folder / "store"), str(folder / "checkpoint") if saves else ""]
            self._start([python, "-m", "torch.distributed.run", *options, *script, "0", *files], writing)
        else:
            self._start([python, *script, "0", ""], writing)
            address = self._read("address")["address"] if members > 1 else ""
            for rank in range(1, members):
                self._start([python, *script, str(rank), address], writing)
        os.close(writing)
        while len(self.pids) < members or self._read("time")["members"] < members:
            self._read("time")
        self.steps(WARM_UP_STEPS)

    def steps(self, count: int) -> Interval:
        """Wait for the first member's next steps, and return the interval since its previous one."""
        started = self._stepped_at
        self._samples = 0
        for _ in range(count):
            message = self._read("time")
            while message["rank"] != 0:
                message = self._read("time")
            self._stepped_at = message["time"]
        batches = self._samples / BATCH if self._samples else count
        return Interval(self._stepped_at - started, batches)

    def _read(self, field: str) -> Any:
        for line in self._lines:
            message = json.loads(line)
            self._samples += message.get("samples", 0)
            if "pid" in message:
                self.pids[message["rank"]] = message["pid"]
            if field in message:
                return message
        raise SystemExit(f"{self._library} exited unexpectedly:\n{self._log.read_text()[-3000:]}")

    def _start(self, command: list[str], output: int) -> None:
        with self._log.open("a") as log:
            environment = os.environ | _ENVIRONMENT
            process = subprocess.Popen(command, stdout=output, stderr=log, env=environment, start_new_session=True)
        self._stack.callback(process.wait)
        self._stack.callback(_kill, process.pid, signal.SIGTERM if self._library == "ddp" else signal.SIGKILL)


def _kill(pid: int, number: signal.Signals = signal.SIGKILL) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, number)


@contextlib.contextmanager
def running(library: str, members: int, others: str, *, saves: bool = False) -> Iterator[Group]:
    with contextlib.ExitStack() as stack:
        yield Group(stack, library, members, others if library in THIRD_PARTY else sys.executable, saves=saves)


def step_time(library: str, members: int, others: str, steps: int) -> float:
    """Return the seconds per global batch."""
    with running(library, members, others) as group:
        group.steps(1)
        return group.steps(steps).seconds_per_batch


def time_lost(library: str, others: str) -> float:
    """Return the seconds that training loses when a member is killed."""
    with running(library, 3, others, saves=True) as group:
        half_a_step = group.steps(1).seconds / 2
        timer = threading.Timer(half_a_step, _kill, [group.pids[2]])
        timer.start()
        recovering = group.steps(RECOVERY_STEPS)
        recovered = group.steps(RECOVERY_STEPS)
        timer.join()
    return recovering.seconds - recovering.batches * recovered.seconds_per_batch


def measure(others: str, rounds: int, steps: int) -> list[result.Row]:
    libraries = ["ddp", *(THIRD_PARTY if others else ()), "hydra"]
    cases = [("plain", 1), ("hydra", 1), *((library, 2) for library in libraries)]
    found: dict[tuple[str, str, str], list[float]] = {}

    def record(case: str, library: str, metric: str, value: float) -> None:
        found.setdefault((case, library, metric), []).append(value)
        print(f"{case}, {library}: {metric} {value:.3f} s", file=sys.stderr)

    for _ in range(rounds):
        for library, members in cases:
            case = "one member" if members == 1 else "two members"
            record(case, library, "step time", step_time(library, members, others, steps))
        for library in libraries:
            record("one of three killed", library, "time lost", time_lost(library, others))
    return [result.row(*key, "s", values) for key, values in found.items()]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path)
    parser.add_argument("--others", default=os.environ.get("HYDRA_OTHERS", ""), help=result.OTHERS)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=6)
    arguments = parser.parse_args()
    MODE.announce()
    rows = measure(arguments.others, arguments.rounds, arguments.steps)
    print(f"{'seconds':44}{'min':>9}{'median':>9}{'max':>9}")
    for row in rows:
        name = f"{row['case']}, {row['contender']}, {row['metric']}"
        print(f"{name:44}{row['min']:9.3f}{row['median']:9.3f}{row['max']:9.3f}")
    median = {(row["case"], row["contender"]): row["median"] for row in rows}
    for case, baseline in (("one member", "plain"), ("two members", "ddp")):
        print(f"{case}: {median[case, 'hydra'] / median[case, baseline] - 1:+.1%} over {baseline}")
    print(f"speedup of two members: {median['one member', 'hydra'] / median['two members', 'hydra']:.2f}")
    result.write(arguments.json, "training", rows, ("torch",), mode=MODE)


if __name__ == "__main__":
    main()
