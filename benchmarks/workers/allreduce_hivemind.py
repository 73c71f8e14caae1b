"""The hivemind worker of `benchmarks.allreduce`. Run in hivemind's environment: allreduce_hivemind.py PEERS NUMEL.

This process owns all averagers and their subprocesses. Timing starts after matchmaking, so only the All-Reduce itself
is measured.
"""

import json
import sys
import time
from typing import Any

import hivemind
import torch
from hivemind.averaging.control import AveragingStage

TIMEOUT = 120.0


def emit(what: Any) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


def main(peers: int, size: int) -> None:
    averagers: list[Any] = []
    first = hivemind.DHT(start=True)
    tables = [first]
    for _ in range(peers - 1):
        tables.append(hivemind.DHT(initial_peers=first.get_visible_maddrs(), start=True))
    for rank, table in enumerate(tables):
        vector = torch.randn(size, generator=torch.Generator().manual_seed(rank))
        options = {
            "target_group_size": peers,
            "min_group_size": peers,
            "min_matchmaking_time": 2.0,
            "request_timeout": 1.0,
        }
        averagers.append(hivemind.DecentralizedAverager([vector], table, prefix="bench", start=True, **options))
    emit({"version": hivemind.__version__})
    while sys.stdin.readline():
        steps = [averager.step(require_trigger=True, wait=False, timeout=TIMEOUT) for averager in averagers]
        deadline = time.monotonic() + TIMEOUT
        while any(step.stage is not AveragingStage.AWAITING_TRIGGER for step in steps):
            if time.monotonic() > deadline or any(step.done() for step in steps):
                sys.exit("hivemind matchmaking failed")
            time.sleep(0.01)
        started = time.monotonic()
        for step in steps:
            step.allow_allreduce()
        for step in steps:
            step.result(TIMEOUT)
        emit({"started": started, "ended": time.monotonic()})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
