"""The daemons that run alongside a devnet's chain: its bootstrap peer and, if it is shared, its gateway."""

from __future__ import annotations

import json
import os
import re
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from hydra_node.chain.files import write_private
from hydra_node.devnet.daemon import started_at, terminate_process
from hydra_node.errors import HydraError
from hydra_node.processes import python_command

START_SECONDS = 30.0
_POLL_SECONDS = 0.1


class ServiceFailedError(HydraError):
    """A devnet's daemon failed to start."""


@dataclass(frozen=True, slots=True)
class Service:
    """A daemon that runs `python -m ARGUMENTS --listen HOST:PORT` and reports its address in a "serving" event."""

    directory: Path
    name: str
    arguments: tuple[str, ...]

    def up(self, listen: str) -> str:
        """Serve on `listen` and return the address. Port 0 prefers the previous port. Raises ServiceFailedError."""
        if (record := self._running()) and record.get("listen") == listen:
            return str(record["address"])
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
        if record := self._running():
            terminate_process(int(record["pid"]), str(record["started"]))
        self._file("json").unlink(missing_ok=True)
        return record is not None

    def address(self) -> str | None:
        """Return the daemon's address, or None if it is not running."""
        return str(record["address"]) if (record := self._running()) else None

    def _file(self, suffix: str) -> Path:
        return self.directory / f"{self.name}.{suffix}"

    def _running(self) -> dict[str, Any] | None:
        try:
            record: dict[str, Any] = json.loads(self._file("json").read_bytes())
        except FileNotFoundError:
            return None
        return record if started_at(int(record["pid"])) == record["started"] else None

    def _start(self, wanted: str, listen: str) -> str:
        with self._file("log").open("wb") as output:
            process = subprocess.Popen(  # noqa: S603  this package's own command, no shell
                python_command("-m", *self.arguments, "--listen", listen),
                env=isolated_env(self.directory),
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        address = self._wait_until_serving(process)
        record = {"pid": process.pid, "started": started_at(process.pid), "address": address, "listen": wanted}
        write_private(self._file("json"), json.dumps(record).encode())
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


def isolated_env(directory: Path) -> dict[str, str]:
    """Return an environment in which a peer does not join this machine's default network."""
    return {**os.environ, "HYDRA_HOME": str(directory), "HYDRA_BOOTSTRAP": "", "HYDRA_RPC": ""}
