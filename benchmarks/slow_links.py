"""Bandwidth utilization of All-Reduce over slow links.

    python -m benchmarks.slow_links [--peers 4] [--mb 25] [--mbit 100] [--ms 40] [--rounds 5] [--json PATH]

Each member runs on its own host (`benchmarks.networks`) with an uplink of `--mbit` and an RTT of `--ms`. `bound` is the
time that link needs for the 2 D (n - 1) / n bytes each member must send. Rounds of `fp32` and `int8` are interleaved;
all other settings are those that trainers use. Requires Linux and root.
"""

import argparse
import statistics
import sys
from pathlib import Path

from benchmarks.allreduce import WARM_UP, Contender, groups, run
from benchmarks.networks import Link, NamespacesUnavailableError, SlowLinks
from benchmarks.support import result


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, default in (("--peers", 4), ("--mb", 25), ("--mbit", 100), ("--ms", 40), ("--rounds", 5)):
        parser.add_argument(name, type=int, default=default)
    parser.add_argument("--json", type=Path)
    arguments = parser.parse_args()
    rate = arguments.mbit * 1e6 / 8
    bound = 2 * arguments.mb * 1e6 * (arguments.peers - 1) / arguments.peers / rate
    contenders = [Contender("hydra", "tls", "recorded", codec) for codec in ("fp32", "int8")]
    try:
        with (
            SlowLinks([Link(rate, arguments.ms / 2000)] * arguments.peers) as network,
            groups(contenders, arguments.peers, arguments.mb, network=network) as running,
        ):
            for _ in range(WARM_UP + arguments.rounds):
                for group in running:
                    group.round()
    except NamespacesUnavailableError as error:
        sys.exit(f"skipped: {error}")
    case = f"{arguments.peers}x{arguments.mb}MB {arguments.mbit}Mbit/s {arguments.ms}ms"
    rows = []
    for group in running:
        row = result.row(f"{case} {group.contender.codec}", "hydra", "time", "s", group.times[WARM_UP:])
        figures = "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max"))
        print(f"{row['case']:36}{figures} s")
        rows.append(row)
    fp32, int8 = (statistics.median(group.times[WARM_UP:]) for group in running)
    print(f"fp32 uses {bound / fp32:.0%} of the links (bound {bound:.2f} s; target: 85 %)")
    print(f"int8 is {fp32 / int8:.1f} times as fast as fp32 (target: 3.5)")
    result.write(arguments.json, "slow_links", rows)


if __name__ == "__main__":
    run(main)
