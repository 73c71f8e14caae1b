"""Real Kubo daemons on loopback, without contact to the public IPFS network."""

import json
import os
import shutil
import socket
import subprocess
from pathlib import Path
from typing import Self

import pytest

needs_kubo = pytest.mark.skipif(shutil.which("ipfs") is None, reason="Kubo is not installed: ipfs is not on PATH")


class Kubo:
    """A context manager for a daemon whose `api` address survives restarts."""

    def __init__(self, folder: Path) -> None:
        self._environment = {**os.environ, "IPFS_PATH": str(folder), "IPFS_TELEMETRY": "off"}
        self._process: subprocess.Popen[str] | None = None
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.api = f"/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}"
        self.run("init", "--profile", "test")
        config = json.loads((folder / "config").read_text(encoding="utf-8"))
        config["Addresses"] |= {"API": self.api, "Gateway": []}
        config["Routing"] |= {"Type": "none"}
        (folder / "config").write_text(json.dumps(config))

    def run(self, *arguments: str | Path) -> str:
        """Run the stock `ipfs` command and return its output."""
        command = ["ipfs", *map(str, arguments)]
        done = subprocess.run(command, env=self._environment, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def connect(self, other: Kubo) -> None:
        self.run("swarm", "connect", json.loads(other.run("id"))["Addresses"][0])

    def start(self) -> None:
        self._process = subprocess.Popen(["ipfs", "daemon"], env=self._environment, stdout=subprocess.PIPE, text=True)
        assert self._process.stdout is not None
        assert any("Daemon is ready" in line for line in self._process.stdout)

    def kill(self) -> None:
        if self._process is not None:
            with self._process as process:
                process.kill()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()
