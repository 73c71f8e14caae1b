"""A node runs job after job, and each job brings threads of its own."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.kubo.client import IpfsClient
from tests.support.ipfs.server import serving


def test_threads_that_have_ended_leave_no_connections(tmp_path: Path) -> None:
    with serving(BlockStore(tmp_path)) as server, IpfsClient(server.api) as ipfs:
        for _ in range(10):
            with ThreadPoolExecutor(1) as thread:
                thread.submit(ipfs.version).result()
        ports = [each.raddr.port for each in psutil.Process().net_connections("tcp") if each.raddr]
        assert ports.count(server.port) == 1
