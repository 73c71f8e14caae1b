"""One hivemind peer of `benchmarks.home_links`. Run in hivemind's environment.

    home_links_hivemind.py RANK PEERS NUMEL BYTES_PER_SECOND ADDRESS [BOOTSTRAP]

An empty ADDRESS selects client mode. One input line starts matchmaking, and the next starts the all-reduce.
"""

import json
import sys
import time
from typing import Any

import hivemind
import numpy as np
import torch
from hivemind.averaging.control import AveragingStage
from hivemind.compression import Uniform8BitQuantization, quantization

TIMEOUT = 120.0
MAX_ERROR = 0.2


def emit(**fields: Any) -> None:
    sys.stdout.write(json.dumps(fields) + "\n")
    sys.stdout.flush()


def main(rank: int, peers: int, size: int, rate: float, address: str, *bootstrap: str) -> None:
    # Its decoder calls int() on an array of one element, which NumPy 2.4 rejects.
    vars(quantization)["int"] = lambda value: int(np.asarray(value).item())
    vectors = torch.randn(peers, size, generator=torch.Generator().manual_seed(0))
    listen = {"host_maddrs": [f"/ip4/{address}/tcp/0"]} if address else {"client_mode": True}
    table = hivemind.DHT(initial_peers=list(bootstrap), start=True, **listen)
    averager = hivemind.DecentralizedAverager(
        [torch.zeros(size)],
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
        with averager.get_tensors() as (tensor,):
            tensor.copy_(vectors[rank])
        step = averager.step(require_trigger=True, wait=False, timeout=TIMEOUT)
        while step.stage is not AveragingStage.AWAITING_TRIGGER:
            if step.done():
                sys.exit("hivemind matchmaking failed")
            time.sleep(0.01)
        emit()
        sys.stdin.readline()
        step.allow_allreduce()
        step.result(TIMEOUT)
        ended, mean = time.monotonic(), vectors.mean(0)
        with averager.get_tensors() as (tensor,):
            if tensor.dist(mean) > MAX_ERROR * mean.norm():  # a failed exchange raises no error
                sys.exit("hivemind did not average the vectors")
        emit(ended=ended)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4]), *sys.argv[5:])
