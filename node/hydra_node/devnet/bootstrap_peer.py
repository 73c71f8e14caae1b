"""The devnet's bootstrap peer, which runs as a daemon alongside the chain."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from hydra_node.chain.files import write_private
from hydra_node.devnet import network_file
from hydra_node.devnet.daemon import started_at, terminate_process
from hydra_node.errors import HydraError
from hydra_node.p2p.address import PeerAddress

START_SECONDS = 30.0
_POLL_SECONDS = 0.1


class PeerFailedError(HydraError):
    """The bootstrap peer failed to start."""


def up(directory: Path) -> str:
    """Start the peer if needed, on its previous port if free, and return its address. Raises PeerFailedError."""
    known = running_address(directory)
    if known is not None:
        return known
    host, _, port = (os.environ.get("HYDRA_LISTEN") or "127.0.0.1:0").rpartition(":")
    if port == "0" and _port(directory).exists():
        try:
            return _start(directory, f"{host}:{int(_port(directory).read_text(encoding='utf-8'))}")
        except PeerFailedError:
            _port(directory).unlink()  # another process has taken the port
    return _start(directory, f"{host}:{port}")


def _start(directory: Path, listen: str) -> str:
    log = directory / "peer.log"
    log.unlink(missing_ok=True)
    command = [sys.executable, "-m", "hydra_node", "serve", "--data-dir", str(directory / "peer"), "--json"]
    command += ["--listen", listen]
    with log.open("ab") as output:
        process = subprocess.Popen(  # noqa: S603  this package's own command, no shell
            command,
            env=isolated_env(directory),
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    address = _address(process, log)
    record = {"pid": process.pid, "started": started_at(process.pid), "address": address}
    write_private(_record(directory), json.dumps(record).encode())
    write_private(_port(directory), str(PeerAddress.parse(address).port).encode())
    return address


def isolated_env(directory: Path) -> dict[str, str]:
    """Return an environment in which the peer does not join this machine's default network."""
    return {**os.environ, "HYDRA_HOME": str(directory), "HYDRA_RPC": ""}


def down(directory: Path) -> bool:
    """Stop the peer. Return False if it was not running."""
    known = running_address(directory)
    if known is not None:
        record = json.loads(_record(directory).read_text(encoding="utf-8"))
        terminate_process(int(record["pid"]), str(record["started"]))
    _record(directory).unlink(missing_ok=True)
    network_file.remove(directory)
    return known is not None


def _record(directory: Path) -> Path:
    return directory / "peer.json"


def _port(directory: Path) -> Path:
    """Return the port file, which outlives the peer because other nodes have saved its address."""
    return directory / "peer.port"


def running_address(directory: Path) -> str | None:
    """Return the peer's address, or None if it is not running."""
    try:
        record = json.loads(_record(directory).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return None
    alive = started_at(int(record["pid"])) == record["started"]
    return str(record["address"]) if alive else None


def _address(process: subprocess.Popen[bytes], log: Path) -> str:
    deadline = time.monotonic() + START_SECONDS
    while time.monotonic() < deadline:
        for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
            if '"serving"' in line:
                return str(json.loads(line)["address"])
        if process.poll() is not None:
            break
        time.sleep(_POLL_SECONDS)
    process.kill()
    raise PeerFailedError("the bootstrap peer failed to start", remedy=f"see {log}")
