"""One hivemind peer of `benchmarks.home_links`. Run in hivemind's environment.

    home_links_hivemind.py PEERS NUMEL BYTES_PER_SECOND ADDRESS [BOOTSTRAP]

An empty ADDRESS selects client mode. One input line starts matchmaking, and the next starts the all-reduce.
"""

import json
import sys
import time
from typing import Any

import hivemind
import torch
from hivemind.averaging.control import AveragingStage
from hivemind.compression import Uniform8BitQuantization

TIMEOUT = 120.0


def emit(**fields: Any) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def main(peers: int, size: int, rate: float, address: str, bootstrap: list[str]) -> None:
    listen = {"host_maddrs": [f"/ip4/{address}/tcp/0"]} if address else {"client_mode": True}
    table = hivemind.DHT(initial_peers=bootstrap, start=True, **listen)
    averager = hivemind.DecentralizedAverager(
        [torch.randn(size)],
        table,
        prefix="bench",
        start=True,
        target_group_size=peers,
        min_group_size=peers,
        compression=Uniform8BitQuantization(),
        bandwidth=rate * 8 / 1e6,
        allow_state_sharing=False,
    )
    emit(version=hivemind.__version__, address=str(table.get_visible_maddrs()[0]) if address else "")
    while sys.stdin.readline():
        step = averager.step(require_trigger=True, wait=False, timeout=TIMEOUT)
        while step.stage is not AveragingStage.AWAITING_TRIGGER:
            if step.done():
                sys.exit("hivemind matchmaking failed")
            time.sleep(0.01)
        emit()
        sys.stdin.readline()
        step.allow_allreduce()
        step.result(TIMEOUT)
        emit(ended=time.monotonic())


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), sys.argv[4], sys.argv[5:])
