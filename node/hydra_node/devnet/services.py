"""The daemons that run alongside a devnet's chain: its bootstrap peer and, if it is shared, its gateway."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.files import write_private
from hydra_node.devnet.daemon import Daemon, started_at
from hydra_node.errors import HydraError
from hydra_node.processes import python_command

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
        with self._file("log").open("wb") as output:
            process = subprocess.Popen(  # noqa: S603  this package's own command, no shell
                python_command("-m", *self.arguments, "--listen", listen),
                # The empty values keep the daemon out of this machine's default network.
                env={**os.environ, "HYDRA_HOME": str(self.directory), "HYDRA_BOOTSTRAP": "", "HYDRA_RPC": ""},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        address = self._wait_until_serving(process)
        record = _Record(pid=process.pid, started=started_at(process.pid) or "", address=address, listen=wanted)
        record.save(self._file("json"))
        write_private(self._file("port"), re.findall(r"(?:/tcp/|:)(\d+)", address)[-1].encode())
        return address

    def _wait_until_serving(self, process: subprocess.Popen[bytes]) -> str:
        log, deadline = self._file("log"), time.monotonic() + START_SECONDS
        while time.monotonic() < deadline and process.poll() is None:
            for line in log.read_text(encoding="utf-8", errors="replace").splitlines():
                if line.startswith('{"event": "serving"'):
                    return str(json.loads(line)["address"])
            time.sleep(_POLL_SECONDS)
        process.kill()
        raise ServiceFailedError(f"the devnet's {self.name} failed to start", remedy=f"see {log}")


def peer(directory: Path) -> Service:
    """Return the bootstrap peer of the devnet in `directory`. Its address is a multiaddr."""
    start = ("hydra_node", "node", "start", "--foreground", "--locked")
    return Service(directory, "peer", (*start, "--data-dir", str(directory / "peer"), "--json"))


def gateway(directory: Path) -> Service:
    """Return the gateway of the devnet in `directory`. Its address is a URL."""
    return Service(directory, "gateway", ("hydra_node.devnet.gateway", str(directory)))
