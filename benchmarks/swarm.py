"""How a file spreads from one node to seven: `python -m benchmarks.swarm [--json PATH] [--mb N] [--cap MB/S]`.

Every node is a `hydra-node serve` process with its own store and an upload limit; the leechers pin the file at the
same moment. In the case `seeder killed` the seeder, from which they also started, dies as soon as the leechers
together have every block. The bar is twice size / cap * log2(8): the time of a tree in which every node passes the
whole file on once. `seeder_copies` is what the seeder sent, in file sizes. All nodes share this machine's cores and
disk, so the figures say how the work is divided, not how fast a network of machines would be.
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

from benchmarks import result
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient

LEECHERS = 7
PATIENCE = 900.0


class Node:
    """A `hydra-node serve` process."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        assert process.stdout is not None
        self.process = process
        said = json.loads(process.stdout.readline())
        self.address = str(said["address"])
        self.api = str(said["api"])

    def sent(self) -> int:
        """Bytes of blocks that it sent to peers."""
        _, _, host, _, port, _ = self.api.split("/")
        answer = requests.post(f"http://{host}:{port}/api/v0/stats/bw", timeout=10)
        return int(answer.json()["TotalOut"])


@contextlib.contextmanager
def nodes(directory: Path, count: int, megabytes_a_second: float) -> Iterator[list[Node]]:
    """The first is where the others start from."""
    running: list[Node] = []
    command = [sys.executable, "-m", "hydra_node", "serve", "--json", "--upload-limit", str(megabytes_a_second)]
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
    with IpfsClient(node.api, timeout=PATIENCE) as client:
        started = time.perf_counter()
        client.pin(file)
        return time.perf_counter() - started


def spread(megabytes: int, cap: float, *, kill: bool) -> tuple[list[float], float]:
    """The leechers' times in seconds, and the seeder's copies: what it had sent when it was killed, if it was."""
    data = random.Random(0).randbytes(megabytes * 1_000_000)
    with tempfile.TemporaryDirectory() as folder, nodes(Path(folder), LEECHERS + 1, cap) as (seeder, *leechers):
        with IpfsClient(seeder.api, timeout=PATIENCE) as client:
            file = client.add(data)
        with ThreadPoolExecutor(LEECHERS) as threads:
            times = threads.map(lambda node: _pin(node, file), leechers)
            if kill:
                _wait_until_shared(BlockStore(Path(folder) / "0" / "store"), file, Path(folder))
                sent = seeder.sent()
                seeder.process.kill()
            return list(times), (sent if kill else seeder.sent()) / len(data)


def _wait_until_shared(whole: BlockStore, file: Cid, folder: Path) -> None:
    """Return once the leechers together have every block of the file; ends the program if that takes too long."""
    late = time.monotonic() + PATIENCE
    missing = set(whole.walk(file))
    stores = [BlockStore(folder / str(number) / "store") for number in range(1, LEECHERS + 1)]
    while missing := {cid for cid in missing if not any(store.has(cid) for store in stores)}:
        if time.monotonic() > late:
            sys.exit(f"after {PATIENCE:g} s the leechers still lack {len(missing)} blocks")
        time.sleep(0.1)


def measure(megabytes: int, cap: float, runs: int) -> list[dict[str, Any]]:
    """The rows of the report; the cases alternate."""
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
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # the nodes end with this program
    rows = measure(arguments.mb, arguments.cap, arguments.runs)
    bars = {"time": 2 * arguments.mb / arguments.cap * math.log2(LEECHERS + 1), "seeder_copies": 2.5}
    print(f"{LEECHERS} leechers; time: of the last one, in seconds")
    print(f"{'':36}{'metric':16}{'min':>8}{'median':>8}{'max':>8}{'bar':>8}")
    for row in rows:
        figures = "".join(f"{row[key]:8.2f}" for key in ("min", "median", "max"))
        print(f"{row['case']:36}{row['metric']:16}{figures}{bars[row['metric']]:8.2f}")
    result.write(arguments.json, "swarm", rows)


if __name__ == "__main__":
    main()
