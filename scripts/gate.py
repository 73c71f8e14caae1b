"""Run the parts of `make test`, two at a time, and print a summary instead of their interleaved output.

    python -m scripts.gate PART ...

The part NAME is the make target `_NAME`. Its output goes to build/logs/NAME.log. If it runs tests, it reports them in
build/junit/_NAME.xml. The last line counts those tests; a part that fails without a failed test adds one failure.
"""

import argparse
import contextlib
import os
import re
import secrets
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from queue import Empty, SimpleQueue
from xml.etree import ElementTree

import psutil

PARTS_AT_ONCE = 2
"""Integration tests often wait for other processes; a second part uses that time."""
PROGRESS_SECONDS = 30
EXPLAINED_FAILURES = 5
EXCERPT_LINES = 40
INTERRUPTED = 130
LOGS = Path("build/logs")
REPORTS = Path("build/junit")


@dataclass(frozen=True)
class Failure:
    """A test or a part that failed, and the output that says why."""

    name: str
    output: str


@dataclass
class Tally:
    """The outcomes of some tests."""

    passed: int = 0
    skipped: int = 0
    failures: list[Failure] = field(default_factory=list)

    def add(self, other: Tally) -> None:
        self.passed += other.passed
        self.skipped += other.skipped
        self.failures += other.failures

    def __str__(self) -> str:
        counts = f"{self.passed} passed, {len(self.failures)} failed"
        return f"{counts}, {self.skipped} skipped" if self.skipped else counts


def read_report(report: Path) -> Tally:
    """Count the tests in a JUnit report. An error in a fixture or an import is a failure."""
    tally = Tally()
    for case in ElementTree.parse(report).iter("testcase"):
        problems = [each.text or "" for each in case if each.tag in ("failure", "error")]
        if problems:
            name = f"{case.get('classname')} {case.get('name')}".strip()
            tally.failures.append(Failure(name, "\n".join(problems)))
        elif case.find("skipped") is not None:
            tally.skipped += 1
        else:
            tally.passed += 1
    return tally


@dataclass(frozen=True)
class Part:
    """A make target, with the files that it leaves."""

    name: str

    @property
    def log(self) -> Path:
        return LOGS / f"{self.name}.log"

    @property
    def report(self) -> Path:
        return REPORTS / f"_{self.name}.xml"

    def clear(self) -> None:
        """Remove the results of an earlier run."""
        self.report.unlink(missing_ok=True)
        self.log.parent.mkdir(parents=True, exist_ok=True)
        self.log.write_bytes(b"")

    def output(self) -> str:
        return self.log.read_text(encoding="utf-8", errors="replace")

    def progress(self) -> str:
        """Return the name, with the last percentage that pytest has printed."""
        percentages = re.findall(r"\[ *(\d+%)\]", self.output())
        return " ".join([self.name, *percentages[-1:]])

    def run(self, environment: dict[str, str]) -> tuple[Tally, float]:
        """Run the target, and return its outcome and its duration in seconds."""
        started = time.monotonic()
        command = ["make", f"_{self.name}"]
        with self.log.open("wb") as log:
            status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=environment)
        tally = read_report(self.report) if self.report.exists() else Tally()
        if status != 0 and not tally.failures:
            tally.failures.append(Failure(self.name, self.output()))
        return tally, time.monotonic() - started


def kill_marked(mark: str) -> None:
    """Kill the processes that have inherited the environment variable `mark`, and any that they start meanwhile."""
    while marked := [each for each in psutil.process_iter(["environ"]) if mark in (each.info["environ"] or {})]:
        for process in marked:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def run_all(parts: Sequence[Part]) -> Tally:
    """Run every part, even after a failure, and print a line for each. No process outlives this call.

    Raises:
        KeyboardInterrupt: This process has received SIGINT or SIGTERM.
    """
    # A signal is queued as None. If it raised at once, it could lose a part that is starting, or abort the cleanup.
    finished: SimpleQueue[Future[tuple[Tally, float]] | None] = SimpleQueue()
    earlier_handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    for number in earlier_handlers:
        signal.signal(number, lambda *_: finished.put(None))
    # Tests start daemons, which leave the process group and the tree of descendants, but keep their environment.
    mark = f"GATE_{secrets.token_hex(8)}"
    environment = {**os.environ, mark: "1"}
    started = time.monotonic()
    total = Tally()
    pool = ThreadPoolExecutor(PARTS_AT_ONCE)
    pending = {pool.submit(part.run, environment): part for part in parts}
    for future in pending:
        future.add_done_callback(finished.put)
    try:
        while pending:
            try:
                done = finished.get(timeout=PROGRESS_SECONDS)
            except Empty:
                running = ", ".join(part.progress() for future, part in pending.items() if future.running())
                print(f"  after {time.monotonic() - started:.0f} s: {running}", flush=True)
                continue
            if done is None:
                raise KeyboardInterrupt
            tally, seconds = done.result()
            print(result_line(pending.pop(done), tally, seconds), flush=True)
            total.add(tally)
    finally:
        pool.shutdown(wait=False, cancel_futures=True)
        # A thread whose part was interrupted may be just about to start the next one.
        while not all(future.done() for future in pending):
            kill_marked(mark)
        kill_marked(mark)
    for number, handler in earlier_handlers.items():
        signal.signal(number, handler)
    return total


def result_line(part: Part, tally: Tally, seconds: float) -> str:
    """Return a finished part's row of the summary."""
    verdict = "FAILED" if tally.failures else "ok"
    line = f"{part.name:12}{verdict:7}{seconds:4.0f} s"
    return f"{line}   {tally}" if part.report.exists() else line


def explain(failures: Sequence[Failure]) -> Iterator[str]:
    """Yield lines that name every failure, with the end of the output of the first few."""
    for index, failure in enumerate(failures):
        yield f"FAILED {failure.name}"
        if index < EXPLAINED_FAILURES:
            yield from (f"    {line}" for line in failure.output.splitlines()[-EXCERPT_LINES:])
            yield ""


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="+", type=Part, metavar="PART", help="in the order in which they start")
    parts = parser.parse_args().parts
    for part in parts:
        part.clear()
    print(f"Checking {', '.join(part.name for part in parts)}. The full output is in {LOGS}.", flush=True)
    try:
        total = run_all(parts)
    except KeyboardInterrupt:
        print("\ninterrupted")
        return INTERRUPTED
    print("", *explain(total.failures), total, sep="\n")
    return 1 if total.failures else 0


if __name__ == "__main__":
    sys.exit(main())
