"""The torchft worker of `benchmarks.allreduce`. Run in torchft's environment: allreduce_torchft.py PEERS NUMEL.

Each rank is a separate process and replica group, on gloo. Timing covers the All-Reduce and the commit vote, but not
the quorum, which torchft overlaps with the forward pass.
"""

import importlib.metadata
import json
import multiprocessing
import sys
import time
from datetime import timedelta
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch.distributed import TCPStore
from torchft import Manager, ProcessGroupGloo
from torchft.coordination import LighthouseServer

TIMEOUT = timedelta(seconds=120)


def emit(what: Any) -> None:
    sys.stdout.write(json.dumps(what) + "\n")
    sys.stdout.flush()


def rank(number: int, peers: int, size: int, lighthouse: str, orders: Connection) -> None:
    """Run one All-Reduce for each request from the parent."""
    torch.set_num_threads(1)
    store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    vector = torch.randn(size, generator=torch.Generator().manual_seed(number))
    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT),
        load_state_dict=lambda _: None,
        state_dict=dict,
        min_replica_size=peers,
        timeout=TIMEOUT,
        quorum_timeout=TIMEOUT,
        rank=0,
        world_size=1,
        store_addr="localhost",
        store_port=store.port,
        lighthouse_addr=lighthouse,
        replica_id=f"rank{number}",
        init_sync=False,
    )
    while True:
        manager.start_quorum()
        manager.wait_quorum()
        total = vector.clone()
        orders.send(None)
        orders.recv()
        manager.allreduce(total).wait()
        if not manager.should_commit():
            sys.exit("torchft did not commit a step")
        orders.send(time.monotonic())


def main(peers: int, size: int) -> None:
    lighthouse = LighthouseServer(bind="[::]:0", min_replicas=peers, join_timeout_ms=1000)
    processes = multiprocessing.get_context("spawn")
    ranks = []
    for number in range(peers):
        mine, theirs = processes.Pipe()
        arguments = (number, peers, size, lighthouse.address(), theirs)
        processes.Process(target=rank, args=arguments, daemon=True).start()
        theirs.close()
        ranks.append(mine)
    emit({"version": importlib.metadata.version("torchft")})
    while sys.stdin.readline():
        for each in ranks:
            each.recv()
        started = time.monotonic()
        for each in ranks:
            each.send(None)
        emit({"started": started, "ended": max(each.recv() for each in ranks)})


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
