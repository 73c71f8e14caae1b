"""The time and memory of each feature, through the interfaces that users call, beside what they would do instead.

    python -m benchmarks.breadth [CASE ...] [--list] [--sizes usual large] [--usual N] [--repeats 1] [--json OUT]

A CASE may be a pattern, such as 'plan-*'. Without any, all cases run, which takes hours. Each runs in a new
process on one thread, with a usual input and with one ten times as large. The contender `baseline` is the obvious way
without Hydra, where there is one. Models are downloaded and kernels compiled before anything is timed.

The metrics are `cpu_seconds`, `seconds` and `peak_bytes`. The results are saved after each case, and at the end the
benchmark lists the missed targets and the failed cases. It needs Linux, and the datasets of `make data`.
"""

import argparse
import fnmatch
import math
import sys
import tempfile
import traceback
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from benchmarks.breadth_cases import CASES
from benchmarks.breadth_cases.case import Case
from benchmarks.breadth_cases.workspace import Workspace
from benchmarks.support import result
from benchmarks.support.result import Mode, Row

FACTORS = {"usual": 1, "large": 10}
MAX_GROWTH = 12
"""How many times as long a case may take with ten times the input."""
UNITS = {"cpu_seconds": "s", "seconds": "s", "peak_bytes": "B"}


def measure(case: Case, size: int, work: Workspace, repeats: int) -> list[Row]:
    """Run a case's contenders on an input of one size. Raises CalledProcessError if one of them fails."""
    costs = defaultdict(list)
    for _ in range(repeats):
        for contender, arguments in case.prepare(work, size).items():
            costs[contender].append(work.cost_of(arguments, with_host=case.counts_host))
    return [
        result.row(case.label(size), contender, metric, unit, [each[metric] for each in runs])
        for contender, runs in costs.items()
        for metric, unit in UNITS.items()
    ]


def missed_targets(cases: Sequence[Case], rows: Sequence[Row]) -> Iterator[str]:
    """Yield a line for each target that the median CPU times among `rows` miss."""
    seconds = {(row["case"], row["contender"]): row["median"] for row in rows if row["metric"] == "cpu_seconds"}
    for case in cases:
        labels = [case.label(case.usual * factor) for factor in FACTORS.values()]
        usual, large = (seconds.get((label, "hydra")) for label in labels)
        baseline = seconds.get((labels[1], "baseline"))
        if usual and usual > case.max_seconds:
            yield f"{labels[0]}: {usual:.2f} s, above {case.max_seconds:g} s"
        if usual and large and large > MAX_GROWTH * usual:
            yield f"{labels[1]}: {large / usual:.1f} times as long as the usual input, above {MAX_GROWTH}"
        if large and baseline and large > case.max_ratio * baseline:
            yield f"{labels[1]}: {large / baseline:.1f} times the baseline, above {case.max_ratio:g}"


def _print(rows: Sequence[Row]) -> None:
    for cpu, clock, peak in zip(*(rows[start :: len(UNITS)] for start in range(len(UNITS))), strict=True):
        figures = f"{cpu['median']:8.2f} CPU s {clock['median']:8.2f} s {peak['median'] / 1e6:7,.0f} MB"
        print(f"{cpu['case']:<44}{cpu['contender']:<9}{figures}", flush=True)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("patterns", nargs="*", metavar="CASE", default=["*"], help="the cases to run (default: all)")
    parser.add_argument("--list", action="store_true", help="list the cases and exit")
    parser.add_argument("--sizes", nargs="+", choices=FACTORS, default=list(FACTORS), help="the inputs to run")
    parser.add_argument("--usual", type=int, metavar="N", help="another usual size, in the unit of each case")
    parser.add_argument("--repeats", type=int, default=1, help="the runs of each contender")
    parser.add_argument("--keep", type=Path, help="keep the inputs in this folder, or use those that are there")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args(arguments)
    for pattern in options.patterns:
        if not fnmatch.filter([case.name for case in CASES], pattern):
            parser.error(f"there is no case {pattern}; see --list")
    cases = [case for case in CASES if any(fnmatch.fnmatch(case.name, each) for each in options.patterns)]
    if options.usual:  # the targets of time and ratio hold only for a case's own size
        resize = partial(replace, usual=options.usual, max_seconds=math.inf, max_ratio=math.inf)
        cases = [resize(case) if case.usual else case for case in cases]
    if options.list:
        print(*(f"{case.label(case.usual):<40}{case.prepare.__doc__}" for case in cases), sep="\n")
        return

    Mode.LOCAL.announce()
    rows: list[Row] = []
    failed = []
    with tempfile.TemporaryDirectory() as scratch:
        for name in options.sizes:
            with Workspace(options.keep or Path(scratch, "inputs"), Path(scratch, name)) as work:
                for case in cases if name == options.sizes[0] else [each for each in cases if each.usual]:
                    size = case.usual * FACTORS[name]
                    try:
                        measured = measure(case, size, work, options.repeats)
                    except Exception:  # noqa: BLE001  the other cases still run, and the exit status names this one
                        failed.append(case.label(size))
                        print(f"{failed[-1]} failed:\n{traceback.format_exc()}", flush=True)
                        continue
                    _print(measured)
                    rows += measured
                    packages = ("pandas", "pyarrow", "scikit-learn", "torch", "transformers")
                    result.write(options.json, "breadth", rows, packages, mode=Mode.LOCAL)
    for line in missed_targets(cases, rows):
        print(f"missed: {line}")
    if failed:
        sys.exit(f"failed: {'; '.join(failed)}")


if __name__ == "__main__":
    main()
