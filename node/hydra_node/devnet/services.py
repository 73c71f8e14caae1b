"""The daemons that run alongside a devnet's chain: its bootstrap peer and, if it is shared, its proxy."""

import json
import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra_node.devnet.daemon import Daemon, spawn, started_at
from hydra_node.errors import HydraError
from hydra_node.system.filesystem import write_private
from hydra_node.system.processes import python_command

START_SECONDS = 30.0
_POLL_SECONDS = 0.1


class ServiceFailedError(HydraError):
    """A devnet's daemon failed to start."""


class _Record(Daemon):
    address: str
    listen: str


@dataclass(frozen=True, slots=True)
class Service:
    """A daemon that runs `python -m ARGUMENTS --listen HOST:PORT` and reports its address in a "serving" event."""

    directory: Path
    name: str
    arguments: tuple[str, ...]

    def up(self, listen: str) -> str:
        """Serve on `listen` and return the address. Port 0 prefers the previous port. Raises ServiceFailedError."""
        record = _Record.find(self._file("json"))
        if record and record.listen == listen:
            return record.address
        self.down()
        # The port file outlives the process, because other nodes have saved its address.
        previous = self._file("port")
        if listen.endswith(":0") and previous.exists():
            try:
                return self._start(listen, listen.removesuffix("0") + previous.read_text(encoding="ascii"))
            except ServiceFailedError:
                previous.unlink()  # another process has taken the port
        return self._start(listen, listen)

    def down(self) -> bool:
        """Stop the daemon. Return False if it was not running."""
        return _Record.stop(self._file("json"))

    def address(self) -> str | None:
        """Return the daemon's address, or None if it is not running."""
        record = _Record.find(self._file("json"))
        return record.address if record else None

    def _file(self, suffix: str) -> Path:
        return self.directory / f"{self.name}.{suffix}"

    def _start(self, wanted: str, listen: str) -> str:
        # The empty values keep the daemon out of this machine's default network.
        environment = {**os.environ, "HYDRA_HOME": str(self.directory), "HYDRA_BOOTSTRAP": "", "HYDRA_RPC": ""}
        process = spawn(python_command("-m", *self.arguments, "--listen", listen), self._file("log"), environment)
        address = str(wait_for_event(self.name, process, self._file("log"), "serving", START_SECONDS)["address"])
        record = _Record(pid=process.pid, started=started_at(process.pid) or "", address=address, listen=wanted)
        record.save(self._file("json"))
        write_private(self._file("port"), re.findall(r"(?:/tcp/|:)(\d+)", address)[-1].encode())
        return address


def wait_for_event(name: str, process: subprocess.Popen[bytes], log: Path, kind: str, seconds: float) -> dict[str, Any]:
    """Return the first event of this kind in the log of the daemon `name`.

    Raises:
        ServiceFailedError: The process exited first, or was killed because `seconds` had passed.
    """
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and process.poll() is None:
        for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
            if line.startswith(f'{{"event": "{kind}"'):
                return dict(json.loads(line))
        time.sleep(_POLL_SECONDS)
    process.kill()
    raise ServiceFailedError(f"the devnet's {name} failed to start", remedy=f"see {log}")


def peer(directory: Path) -> Service:
    """Return the bootstrap peer of the devnet in `directory`. Its address is a multiaddr."""
    start = ("hydra_node", "node", "start", "--foreground", "--locked")
    return Service(directory, "peer", (*start, "--data-dir", str(directory / "peer"), "--json"))


def proxy(directory: Path) -> Service:
    """Return the proxy of the devnet in `directory`. Its address is a URL."""
    return Service(directory, "proxy", ("hydra_node.devnet.proxy", str(directory)))
