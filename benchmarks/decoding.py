"""What the worst input costs each decoder that runs outside a sandbox.

    python -m benchmarks.decoding [CASE ...] [--repeats 1] [--json OUT]

Each case builds the most expensive input that we know for one decoder, and hands it to the code that receives such
input in a running node, in the event loop or thread where the node runs that code. `support.hostile_messages` has the
cases for what arrives on a socket, and `support.hostile_documents` those for documents that are named by their hash.

    cpu_seconds_per_megabyte   CPU time of the whole process, for each 10^6 bytes of input; at most 1
    longest_stall_seconds      the longest time for which the event loop could not run another task; at most 0.1
    cpu_seconds_per_request    replaces the first metric in floods of tiny requests, and has no limit

Answering a request or a handshake takes a fixed time, whatever its size. For the smallest ones, that is several CPU
seconds per megabyte, which the command prints but does not hold against the limit for decoders.

`support.decoding_cost` says how these are measured. The command fails if the median of a case exceeds a limit.
"""

import argparse
import math
import sys
import tempfile
from pathlib import Path

from benchmarks.support import hostile_documents, hostile_messages, result
from benchmarks.support.decoding_cost import Case, Meter
from benchmarks.support.result import Mode, Row
from hydra_node.p2p import tasks

MODE = Mode.LOCAL
CASES = hostile_messages.CASES | hostile_documents.CASES
LIMITS = {"cpu_seconds_per_megabyte": 1.0, "longest_stall_seconds": 0.1}


def measure(name: str, case: Case, repeats: int) -> list[Row]:
    """Run a case `repeats` times, each in a new event loop and folder, and return a row for each metric."""
    meters = [Meter() for _ in range(repeats)]
    for meter in meters:
        with tempfile.TemporaryDirectory() as folder:
            tasks.run(case(meter, Path(folder)))
    costs = [meter.cpu_seconds_per_megabyte for meter in meters]
    stalls = [meter.longest_stall_seconds for meter in meters]
    cost = result.row(name, "hydra", "cpu_seconds_per_megabyte", "s/MB", costs)
    stall = result.row(name, "hydra", "longest_stall_seconds", "s", stalls)
    print(f"{name}: {cost['median']:.3f} CPU s/MB, longest stall {stall['median']:.3f} s", flush=True)
    per_request = [meter.cpu_seconds_per_request for meter in meters if meter.cpu_seconds_per_request]
    if per_request:
        cost = result.row(name, "hydra", "cpu_seconds_per_request", "s", per_request)
        print(f"    {1000 * cost['median']:.2f} ms for each request", flush=True)
    return [cost, stall]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cases", nargs="*", metavar="CASE", help="run only the cases whose names contain one of these")
    parser.add_argument("--repeats", type=int, default=1, help="runs of each case")
    parser.add_argument("--json", type=Path, help="write the results to this file")
    options = parser.parse_args()
    for wanted in options.cases:
        if not any(wanted in name for name in CASES):
            parser.error(f"no case is named {wanted!r}; the cases are: {'; '.join(CASES)}")
    MODE.announce()

    rows: list[Row] = []
    for name, case in CASES.items():
        if options.cases and not any(wanted in name for wanted in options.cases):
            continue
        rows += measure(name, case, options.repeats)
    result.write(options.json, "decoding", rows, mode=MODE)

    exceeded = [
        f"{row['case']} ({row['metric']})" for row in rows if row["median"] > LIMITS.get(row["metric"], math.inf)
    ]
    if exceeded:
        sys.exit(f"over the limit: {'; '.join(exceeded)}")


if __name__ == "__main__":
    main()
