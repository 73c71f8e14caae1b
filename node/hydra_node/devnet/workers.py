"""Run a devnet's own validator and trainers, its *workers*, so that one person can try out a job.

They are the ordinary programs. Each has a home directory of its own, `workers/NAME`, with its wallet, blocks and log.
"""

import secrets
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.enums import Role
from hydra_node.devnet import services
from hydra_node.devnet.network_file import DEPLOYMENT
from hydra_node.system import supervisor
from hydra_node.system.filesystem import private_directory, write_private
from hydra_node.system.processes import python_command

STAKE = 20_000 * HYDRA_TOKEN.unit
"""The wei that each worker receives and stakes. The user's wallet receives as much."""
DEFAULT_TRAINERS = 2
"""The number of trainers of a new devnet, which is as many as a default job needs."""
MAX_TRAINERS = 16
START_SECONDS = 120.0
_RECORD = "process.json"
_Network = dict[str, str]
"""The environment variables that point a worker to the devnet."""


@dataclass(frozen=True, slots=True)
class _Worker:
    """A daemon that runs `python -m ARGUMENTS` in `home`, and can take jobs once it reports `ready_event`."""

    home: Path
    role: Role
    arguments: tuple[str, ...]
    ready_event: str

    def create_wallet(self) -> str:
        """Create the worker's wallet unless it has one, and return its address."""
        from hydra_node.chain.wallet.keystore import Kdf, WalletStore

        wallets = WalletStore(self.home / "keystore", kdf=Kdf.LIGHT)
        if not wallets.list():
            password = secrets.token_hex(16)
            write_private(private_directory(self.home) / "password", password.encode())
            wallets.new(self.home.name, password)
        return wallets.require(self.home.name).address

    def stake(self, network: _Network) -> None:
        """Top up the worker's stake to `STAKE`."""
        from hydra_node.chain.contracts import actions
        from hydra_node.chain.contracts.client import connect
        from hydra_node.chain.wallet.keystore import WalletStore

        password = (self.home / "password").read_text(encoding="ascii")
        wallet = WalletStore(self.home / "keystore").load(self.home.name, password)
        chain = connect(network["HYDRA_RPC"], Path(network["HYDRA_DEPLOYMENT"]), wallet, self.home / "accounts")
        key = actions.prepare_top_up(chain, self.role)
        missing = STAKE - chain.stakes.stake_of(self.role, wallet.address)
        if missing > 0:
            actions.stake(chain, self.role, missing, key)

    def start(self, network: _Network) -> supervisor.Child:
        """Start the process and record it."""
        command = python_command(
            "-m", *self.arguments, "--stake", HYDRA_TOKEN.format(STAKE, "exact"), "--yes", "--json"
        )
        password = {"HYDRA_PASSWORD_FILE": str(self.home / "password")}
        limits = {"HYDRA_PRIORITY": "normal", "HYDRA_ON_BATTERY": "yes"}  # the user is waiting for these trainers
        environment = services.environment_for(self.home) | network | password | limits
        child = supervisor.start(f"the devnet's {self.home.name}", command, self.home / "log", environment=environment)
        supervisor.PidFile(child.identity, network).save(self.home / _RECORD)
        return child


def up(directory: Path, trainers: int, *, rpc: str, peer: str) -> None:
    """Run one validator and exactly `trainers` trainers for a devnet, funded and staked, and wait until they are ready.

    Args:
        directory: The folder of the running devnet.
        trainers: The number of trainers. Those that already run are kept.
        rpc: The URL of the devnet's chain.
        peer: The multiaddr of its bootstrap peer.

    Raises:
        ProcessFailedError: A process did not start. `down` stops the others.
    """
    from hydra_node.devnet.deployer import Deployer

    directory = directory.absolute()
    network = {"HYDRA_RPC": rpc, "HYDRA_BOOTSTRAP": peer, "HYDRA_DEPLOYMENT": str(directory / DEPLOYMENT)}
    wanted = _workers(directory, trainers)
    wanted_homes = {worker.home for worker in wanted}
    for home, record in _records(directory).items():
        if home not in wanted_homes or record.details != network:
            supervisor.stop(home / _RECORD)
    kept = _records(directory)
    missing = [worker for worker in wanted if worker.home not in kept]
    accounts = [worker.create_wallet() for worker in missing]
    Deployer(directory, rpc).top_up(accounts, STAKE)
    children = {worker: worker.start(network) for worker in missing if worker.role is Role.VALIDATOR}
    # A trainer by itself stakes only when it joins a job, so the first sponsor would be warned that there is none.
    new_trainers = [worker for worker in missing if worker.role is Role.TRAINER]
    with ThreadPoolExecutor() as pool:  # their transactions share blocks
        list(pool.map(lambda trainer: trainer.stake(network), new_trainers))
    children |= {trainer: trainer.start(network) for trainer in new_trainers}
    for worker, child in children.items():
        child.wait_for_event(worker.ready_event, START_SECONDS)


def down(directory: Path) -> bool:
    """Stop the validator and trainers of the devnet in `directory`, and return whether any was running."""
    homes = list(_records(directory))
    for home in homes:
        supervisor.stop(home / _RECORD)
    return bool(homes)


def running(directory: Path) -> dict[str, int]:
    """Return the process IDs of a devnet's running validator and trainers, by name, such as "trainer-1"."""
    return {home.name: record.process.pid for home, record in _records(directory).items()}


def stopped_addresses(directory: Path) -> frozenset[str]:
    """Return the wallet addresses of a devnet's validator and trainers that are stopped, but may still have stake."""
    from hydra_node.chain.wallet.keystore import WalletStore

    homes = set(directory.glob("workers/*/")) - set(_records(directory))
    return frozenset(wallet.address for home in homes for wallet in WalletStore(home / "keystore").list())


def _workers(directory: Path, trainers: int) -> list[_Worker]:
    # A job's committee is drawn from earlier stake, so the validator is not ready before it has staked.
    workers = [_Worker(directory / "workers" / "validator", Role.VALIDATOR, ("hydra_validator", "run"), "staked")]
    train = ("hydra_node", "stake-and-train", "--follow")
    for number in range(1, trainers + 1):
        workers.append(_Worker(directory / "workers" / f"trainer-{number}", Role.TRAINER, train, "trainer_started"))
    return workers


def _records(directory: Path) -> dict[Path, supervisor.PidFile[_Network]]:
    """Return the running workers by home. The validator comes last, since a trainer needs it in order to leave."""
    paths = sorted(directory.glob(f"workers/*/{_RECORD}"))
    found = {path.parent: supervisor.find(path, _Network) for path in paths}
    return {home: record for home, record in found.items() if record is not None}
