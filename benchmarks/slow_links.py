"""How near an All-Reduce over slow links comes to what the links can carry.

    python -m benchmarks.slow_links [--peers 4] [--mb 25] [--mbit 100] [--ms 40] [--rounds 5] [--json PATH]

Each member is a process on a host of its own (`benchmarks.networks`), which sends at most so many megabits a second;
a message and its answer take so many milliseconds. `bound` is the time in which such a link carries the 2 D (n - 1) / n
bytes that a member must send. Rounds of `fp32` and `int8` alternate; all else is as trainers use it. Needs Linux and
root.
"""

import argparse
import statistics
import sys
from pathlib import Path

from benchmarks import result
from benchmarks.allreduce import WARM_UP, Contender, groups, run
from benchmarks.networks import NoNetworksError, SlowLinks


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name, usual in (("--peers", 4), ("--mb", 25), ("--mbit", 100), ("--ms", 40), ("--rounds", 5)):
        parser.add_argument(name, type=int, default=usual)
    parser.add_argument("--json", type=Path)
    chosen = parser.parse_args()
    rate = chosen.mbit * 1e6 / 8
    bound = 2 * chosen.mb * 1e6 * (chosen.peers - 1) / chosen.peers / rate
    contenders = [Contender("hydra", "tls", "recorded", codec) for codec in ("fp32", "int8")]
    try:
        with (
            SlowLinks(chosen.peers, rate, chosen.ms / 2000) as network,
            groups(contenders, chosen.peers, chosen.mb, network=network) as running,
        ):
            for _ in range(WARM_UP + chosen.rounds):
                for group in running:
                    group.round()
    except NoNetworksError as error:
        sys.exit(f"left out, because {error}")
    case = f"{chosen.peers}x{chosen.mb}MB {chosen.mbit}Mbit/s {chosen.ms}ms"
    rows = []
    for group in running:
        row = result.row(f"{case} {group.contender.codec}", "hydra", "time", "s", group.times[WARM_UP:])
        figures = "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max"))
        print(f"{row['case']:36}{figures} s")
        rows.append(row)
    exact, short = (statistics.median(group.times[WARM_UP:]) for group in running)
    print(f"fp32 uses {bound / exact:.0%} of the links (bound {bound:.2f} s; bar: 85 %)")
    print(f"int8 is {exact / short:.1f} times as fast as fp32 (bar: 3.5)")
    result.write(chosen.json, "slow_links", rows)


if __name__ == "__main__":
    run(main)
