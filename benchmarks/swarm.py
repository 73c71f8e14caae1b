"""File distribution from one seeder to seven leechers: `python -m benchmarks.swarm [--json PATH] [--mb N] [--cap MB/S]`

Each node is a `hydra-node serve` process with its own store and upload limit. The leechers pin the file simultaneously.
In the case `seeder killed`, the seeder, which is also the bootstrap peer, dies once the leechers jointly hold every
block. The target is twice size / cap * log2(8), the time of a store-and-forward tree. `seeder_copies` is the seeder's
upload as a multiple of the file size. All nodes share this machine's cores and disk, so the results show load
distribution, not network performance.
"""

import argparse
import contextlib
import json
import math
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import requests

from benchmarks.support import result
from hydra_node.host import read_api_address
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient

LEECHERS = 7
TIMEOUT = 900.0


class Node:
    """A `hydra-node serve` process."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        assert process.stdout is not None
        self.process = process
        reported = json.loads(process.stdout.readline())
        self.address = str(reported["address"])
        self.api = read_api_address(Path(reported["data_dir"]))

    def sent(self) -> int:
        """Return the block bytes uploaded to peers."""
        answer = requests.post(f"{self.api}/api/v0/stats/bw", timeout=10)
        return int(answer.json()["TotalOut"])


@contextlib.contextmanager
def nodes(directory: Path, count: int, upload_mb_per_s: float) -> Iterator[list[Node]]:
    """Start `count` nodes. The first is the bootstrap peer."""
    running: list[Node] = []
    command = [sys.executable, "-m", "hydra_node", "serve", "--json", "--upload-limit", str(upload_mb_per_s)]
    try:
        for number in range(count):
            start = ["--bootstrap", running[0].address] if running else []
            process = subprocess.Popen(
                [*command, "--data-dir", str(directory / str(number)), *start], stdout=subprocess.PIPE, text=True
            )
            running.append(Node(process))
        yield running
    finally:
        for node in running:
            node.process.kill()
            node.process.wait()


def _pin(node: Node, file: Cid) -> float:
    with IpfsClient(node.api, timeout=TIMEOUT) as client:
        started = time.perf_counter()
        client.pin(file)
        return time.perf_counter() - started


def spread(megabytes: int, cap: float, *, kill: bool) -> tuple[list[float], float]:
    """Return the leechers' download times in seconds, and the seeder's upload as a multiple of the file size."""
    data = random.Random(0).randbytes(megabytes * 1_000_000)
    with tempfile.TemporaryDirectory() as folder, nodes(Path(folder), LEECHERS + 1, cap) as (seeder, *leechers):
        with IpfsClient(seeder.api, timeout=TIMEOUT) as client:
            file = client.add(data)
        with ThreadPoolExecutor(LEECHERS) as threads:
            times = threads.map(lambda node: _pin(node, file), leechers)
            if kill:
                _wait_until_shared(BlockStore(Path(folder) / "0" / "store"), file, Path(folder))
                sent = seeder.sent()
                seeder.process.kill()
            return list(times), (sent if kill else seeder.sent()) / len(data)


def _wait_until_shared(whole: BlockStore, file: Cid, folder: Path) -> None:
    """Wait until the leechers jointly hold every block of the file. Exit on timeout."""
    deadline = time.monotonic() + TIMEOUT
    missing = set(whole.walk(file))
    stores = [BlockStore(folder / str(number) / "store") for number in range(1, LEECHERS + 1)]
    while missing := {cid for cid in missing if not any(store.has(cid) for store in stores)}:
        if time.monotonic() > deadline:
            sys.exit(f"after {TIMEOUT:g} s the leechers still lack {len(missing)} blocks")
        time.sleep(0.1)


def measure(megabytes: int, cap: float, runs: int) -> list[dict[str, Any]]:
    """Run the two cases interleaved and return the result rows."""
    found: dict[tuple[str, str], list[float]] = {}
    for _ in range(runs):
        for case, kill in (("seeder stays", False), ("seeder killed", True)):
            times, copies = spread(megabytes, cap, kill=kill)
            found.setdefault((case, "time"), []).append(max(times))
            found.setdefault((case, "seeder_copies"), []).append(copies)
    return [
        result.row(
            f"{megabytes}MB at {cap:g}MB/s, {case}", "hydra", metric, "s" if metric == "time" else "files", values
        )
        for (case, metric), values in found.items()
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--json", type=Path)
    parser.add_argument("--mb", type=int, default=200)
    parser.add_argument("--cap", type=float, default=10.0)
    parser.add_argument("--runs", type=int, default=3)
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # unwind, so that the nodes are killed
    rows = measure(arguments.mb, arguments.cap, arguments.runs)
    targets = {"time": 2 * arguments.mb / arguments.cap * math.log2(LEECHERS + 1), "seeder_copies": 2.5}
    print(f"{LEECHERS} leechers; time: slowest download, in seconds")
    print(f"{'':36}{'metric':16}{'min':>8}{'median':>8}{'max':>8}{'target':>8}")
    for row in rows:
        figures = "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max"))
        print(f"{row['case']:36}{row['metric']:16}{figures}{targets[row['metric']]:8.2f}")
    result.write(arguments.json, "swarm", rows)


if __name__ == "__main__":
    main()
