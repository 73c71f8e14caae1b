"""A real Ray cluster on this machine, whose worker nodes share no writable folder. It needs Linux.

The head has no CPUs, and stands for the machine of the driver. Each other node has one CPU, and a mount namespace with
empty folders in place of the driver's folder, Ray's folder and the shared memory.
"""

import contextlib
import os
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import psutil

from hydra_node.system.processes import python_command, tied_to_parent

START_SECONDS = 180
_UNSHARE = ("unshare", "--map-root-user", "--mount")
_HIDE = 'for each in "$1" "$2" /dev/shm; do mount -t tmpfs none "$each" || exit; done; shift 2; exec "$@"'


@dataclass(frozen=True)
class RayNodes:
    """A cluster's `address`, the variables that a driver needs in its `environment`, and each node's first process."""

    address: str
    environment: dict[str, str]
    nodes: list[psutil.Process]

    def processes(self) -> list[psutil.Process]:
        """Return all processes of the cluster."""
        return [each for node in self.nodes for each in (node, *node.children(recursive=True))]

    def replay_workers(self) -> list[psutil.Process]:
        """Return the processes of the actors that `job verify` has started."""
        found = []
        for process in self.processes():
            with contextlib.suppress(psutil.NoSuchProcess):
                if "".join(process.cmdline()).startswith("ray::ReplayActor"):
                    found.append(process)
        return found


def can_isolate() -> bool:
    """Return whether this system lets the user create mount namespaces."""
    return sys.platform == "linux" and subprocess.run([*_UNSHARE, "true"], check=False).returncode == 0


@contextlib.contextmanager
def running(hidden: Path, count: int = 2) -> Iterator[RayNodes]:
    """Start a head and `count` nodes that cannot see into the folder `hidden`. All are killed on exit."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(),
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_worker_niceness": "0",  # by default, workers yield to whatever else runs on this machine
    }
    cluster = RayNodes(f"127.0.0.2:{port}", environment, [])
    start = python_command("-m", "ray.scripts.scripts", "start", "--block", "--object-store-memory=200000000")
    with tempfile.TemporaryDirectory(prefix="ray") as folder:  # a short path, since it holds Unix sockets
        head = [*start, "--head", f"--port={port}", "--num-cpus=0", "--include-dashboard=false", f"--temp-dir={folder}"]
        isolated = [*_UNSHARE, "sh", "-c", _HIDE, "sh", str(hidden), folder]
        worker = [*isolated, *start, f"--address={cluster.address}", "--num-cpus=1"]
        try:
            for command in [head, *[worker] * count]:
                _start_node(cluster, command, Path(folder))
            yield cluster
        finally:
            for process in cluster.processes():
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
            psutil.wait_procs(cluster.nodes)


def _start_node(cluster: RayNodes, command: list[str], folder: Path) -> None:
    index = len(cluster.nodes)
    # Ray would replace 127.0.0.1 with the machine's outward address. Ports of 0 are chosen by the system.
    own = [f"--node-ip-address=127.0.0.{2 + index}", "--min-worker-port=0", "--max-worker-port=0"]
    environment = os.environ | cluster.environment | {"PYTHONUNBUFFERED": "1", "TMPDIR": str(folder)}
    log = folder / f"node-{index}.log"
    with log.open("wb") as output:
        node = psutil.Popen(tied_to_parent([*command, *own]), env=environment, stdout=output, stderr=output, cwd="/")
    cluster.nodes.append(node)
    deadline = time.monotonic() + START_SECONDS
    while b"Ray runtime started" not in log.read_bytes():
        if node.status() == psutil.STATUS_ZOMBIE or time.monotonic() > deadline:
            raise RuntimeError(f"a Ray node did not start:\n{log.read_text(encoding='utf-8')}")
        time.sleep(0.2)
