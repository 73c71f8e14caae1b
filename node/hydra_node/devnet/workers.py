"""A devnet's own validator and trainers, so that one person can try out a job.

They are the ordinary programs. Each has a home of its own, `workers/NAME`, with its wallet, blocks and log.
"""

import os
import secrets
import subprocess
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.wallet.keystore import Kdf, WalletStore
from hydra_node.devnet import lifecycle, services
from hydra_node.devnet.daemon import Daemon, spawn, started_at
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.processes import python_command

TOKENS = 20_000
"""What the user's wallet and each worker receive. A worker stakes them."""
START_SECONDS = 120.0
_RECORD = "process.json"
_SHARED_SETTINGS = ("HYDRA_LOG", "HYDRA_TRUSTED_MODELS")


class _Record(Daemon):
    network: dict[str, str]


@dataclass(frozen=True, slots=True)
class _Worker:
    """A daemon that runs `python -m ARGUMENTS` in `home`, and can take jobs once it reports `ready_event`."""

    home: Path
    arguments: tuple[str, ...]
    ready_event: str

    def create_wallet(self) -> str:
        """Create the worker's wallet unless it has one, and return its address."""
        wallets = WalletStore(self.home / "keystore", kdf=Kdf.LIGHT)
        if not wallets.list():
            password = secrets.token_hex(16)
            write_private(private_directory(self.home) / "password", password.encode())
            wallets.new(self.home.name, password)
        return wallets.require(self.home.name).address

    def start(self, network: dict[str, str]) -> subprocess.Popen[bytes]:
        """Start the process. `network` holds the environment variables that point to the devnet."""
        # The user's other settings may name another chain, wallet or port.
        inherited = {
            name: value
            for name, value in os.environ.items()
            if name in _SHARED_SETTINGS or not name.startswith("HYDRA_")
        }
        own = {"HYDRA_HOME": str(self.home), "HYDRA_PASSWORD_FILE": str(self.home / "password")}
        command = python_command("-m", *self.arguments, "--stake", str(TOKENS), "--yes", "--json")
        process = spawn(command, self.home / "log", inherited | network | own)
        _Record(pid=process.pid, started=started_at(process.pid) or "", network=network).save(self.home / _RECORD)
        return process


def up(directory: Path, trainers: int, *, rpc: str, peer: str, user: str) -> None:
    """Run one validator and exactly `trainers` trainers, and return once they can take jobs.

    Args:
        directory: The running devnet.
        trainers: Number of trainers. Those that already run are kept.
        rpc: URL of the devnet's chain.
        peer: Multiaddr of its bootstrap peer.
        user: Address of the user's wallet, which is funded along with the workers.

    Raises:
        ServiceFailedError: A worker did not start. `down` stops the others.
        DevnetBusyError: Another command is starting or stopping the devnet.
    """
    directory = directory.absolute()
    network = {"HYDRA_RPC": rpc, "HYDRA_BOOTSTRAP": peer, "HYDRA_DEPLOYMENT": str(directory / lifecycle.DEPLOYMENT)}
    wanted = _workers(directory, trainers)
    wanted_homes = {worker.home for worker in wanted}
    with lifecycle.locked(directory):
        for home, record in _records(directory).items():
            if home not in wanted_homes or record.network != network:
                _Record.stop(home / _RECORD)
        kept = _records(directory)
        missing = [worker for worker in wanted if worker.home not in kept]
        accounts = [user, *(worker.create_wallet() for worker in missing)]
        lifecycle.top_up(directory, accounts, TOKENS * HYDRA_TOKEN.unit)
        processes = {worker: worker.start(network) for worker in missing}
        for worker, process in processes.items():
            services.wait_for_event(worker.home.name, process, worker.home / "log", worker.ready_event, START_SECONDS)


def down(directory: Path) -> bool:
    """Stop the workers, and return whether any was running. Raises ProcessStuckError."""
    homes = list(_records(directory))
    for home in homes:
        _Record.stop(home / _RECORD)
    return bool(homes)


def running(directory: Path) -> dict[str, int]:
    """Return the process IDs of the running workers by name."""
    return {home.name: record.pid for home, record in _records(directory).items()}


def _workers(directory: Path, trainers: int) -> list[_Worker]:
    # A job's committee is drawn from earlier stake, so the validator is not ready before it has staked.
    workers = [_Worker(directory / "workers" / "validator", ("hydra_validator", "run"), "staked")]
    train = ("hydra_node", "stake-and-train", "--follow", "--on-battery")
    for number in range(1, trainers + 1):
        workers.append(_Worker(directory / "workers" / f"trainer-{number}", train, "trainer_started"))
    return workers


def _records(directory: Path) -> dict[Path, _Record]:
    """Return the running workers by home. The validator comes last, since a trainer needs it in order to leave."""
    found = {path.parent: _Record.find(path) for path in sorted(directory.glob(f"workers/*/{_RECORD}"))}
    return {home: record for home, record in found.items() if record is not None}
