"""Run a devnet's bootstrap peer, through which its nodes find each other, as a background process."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from hydra_node.system import filesystem, supervisor
from hydra_node.system.processes import python_command

START_SECONDS = 30.0
_START = ("-m", "hydra_node", "volunteer", "start", "--no-train", "--foreground", "--json")
_SHARED_SETTINGS = ("HYDRA_DEVICE", "HYDRA_LOG", "HYDRA_TRUSTED_MODELS")


@dataclass(frozen=True, slots=True)
class BootstrapPeer:
    """Starts and stops the background peer through which the nodes of the devnet in `directory` find each other."""

    directory: Path

    def up(self, listen: str) -> str:
        """Start the devnet's bootstrap peer, which must not be running, on `listen`. Return its multiaddr.

        With port 0, it prefers the port that it had last time. Raises ProcessFailedError if it cannot start.
        """
        # The port file outlives the process, because other nodes have saved its address.
        previous = self._file("port")
        if listen.endswith(":0") and previous.exists():
            try:
                return self._start(listen.removesuffix("0") + previous.read_text(encoding="ascii"))
            except supervisor.ProcessFailedError:
                filesystem.remove(previous)  # another process has taken the port
        return self._start(listen)

    def down(self) -> bool:
        """Stop the devnet's bootstrap peer. Return False if it was not running."""
        return supervisor.stop(self._file("json"))

    def address(self) -> str | None:
        """Return the multiaddr of the devnet's bootstrap peer, or None if it is not running."""
        record = supervisor.find(self._file("json"), str)
        return record.details if record else None

    def _file(self, suffix: str) -> Path:
        return self.directory / f"peer.{suffix}"

    def _start(self, listen: str) -> str:
        command = python_command(*_START, "--data-dir", str(self.directory / "peer"), "--listen", listen)
        # The empty values keep the daemon out of this machine's default network.
        environment = environment_for(self.directory) | {"HYDRA_BOOTSTRAP": "", "HYDRA_RPC": ""}
        child = supervisor.start("the devnet's peer", command, self._file("log"), environment=environment)
        address = str(child.wait_for_event("serving", START_SECONDS)["address"])
        supervisor.PidFile(child.identity, address).save(self._file("json"))
        filesystem.write_private(self._file("port"), re.findall(r"/tcp/(\d+)", address)[-1].encode())
        return address


def environment_for(home: Path) -> dict[str, str]:
    """Return the environment variables for a child Hydra process that must use `home` as its HYDRA_HOME.

    Most of the user's own HYDRA_ variables are left out, since they may name another chain, wallet or port.
    """
    inherited = {
        name: value for name, value in os.environ.items() if name in _SHARED_SETTINGS or not name.startswith("HYDRA_")
    }
    return inherited | {"HYDRA_HOME": str(home)}
