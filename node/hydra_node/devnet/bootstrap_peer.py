"""The devnet's first peer: the one that everybody else starts from, kept in the background beside the chain."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from pathlib import Path

from hydra_node.chain.files import write_private
from hydra_node.devnet import network_file
from hydra_node.devnet.daemon import end_process, started_at
from hydra_node.errors import HydraError
from hydra_node.p2p.address import PeerAddress

START_SECONDS = 30.0
_POLL_SECONDS = 0.1


class PeerFailedError(HydraError):
    """The first peer did not start."""


def up(directory: Path) -> str:
    """Start the peer unless it runs; its address, with the port of the last time if that is free. Raises PeerFailedError."""
    known = running(directory)
    if known is not None:
        return known
    host, _, port = (os.environ.get("HYDRA_LISTEN") or "127.0.0.1:0").rpartition(":")
    if port == "0" and _port(directory).exists():
        try:
            return _start(directory, f"{host}:{int(_port(directory).read_text(encoding='utf-8'))}")
        except PeerFailedError:
            _port(directory).unlink()  # another program's by now
    return _start(directory, f"{host}:{port}")


def _start(directory: Path, listen: str) -> str:
    log = directory / "peer.log"
    log.unlink(missing_ok=True)
    command = [sys.executable, "-m", "hydra_node", "serve", "--data-dir", str(directory / "peer"), "--json"]
    command += ["--listen", listen]
    with log.open("ab") as output:
        process = subprocess.Popen(  # noqa: S603  this package's own command, no shell
            command,
            env=apart(directory),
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


def apart(directory: Path) -> dict[str, str]:
    """The environment of a network's first peer, for which no other network of this machine is the usual one."""
    return {**os.environ, "HYDRA_HOME": str(directory)}


def down(directory: Path) -> bool:
    """Stop the peer; False if none was running."""
    known = running(directory)
    if known is not None:
        record = json.loads(_record(directory).read_text(encoding="utf-8"))
        end_process(int(record["pid"]), str(record["started"]))
    _record(directory).unlink(missing_ok=True)
    network_file.remove(directory)
    return known is not None


def _record(directory: Path) -> Path:
    return directory / "peer.json"


def _port(directory: Path) -> Path:
    """Outlives the peer: others have saved its address."""
    return directory / "peer.port"


def running(directory: Path) -> str | None:
    """The address of the peer, or None when it does not run."""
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
    raise PeerFailedError("the first peer did not start", remedy=f"see {log}")
