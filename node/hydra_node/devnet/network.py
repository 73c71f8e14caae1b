"""Start, stop and fund a development network that runs in the background, and resumes where it stopped.

Its folder holds `settings.json` (what `up` resumes), `data/` (the chain), `deployment.json` (the contracts' addresses),
`mnemonic`, `workers/`, and a record and a log for each process. Signing and deploying are slow to import, so the
methods that need them import them.
"""

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import msgspec
from filelock import FileLock, Timeout

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.devnet import chains, network_file, services, workers
from hydra_node.errors import HydraError
from hydra_node.system import extras, supervisor
from hydra_node.system.filesystem import private_directory, remove, write_private

DEFAULT_PORT = 8545
_CHAIN_RECORD = "chain.json"
_SETTINGS = "settings.json"
_LOCK_SECONDS = 0.2


@dataclass(frozen=True, slots=True)
class DevnetStatus:
    """The addresses and processes of a local development network that is running.

    Attributes:
        chain: The program that runs the chain: "embedded", "ganache" or "anvil".
        chain_id: The chain's ID.
        rpc: The chain's URL on this machine.
        pid: The chain's process ID.
        peer: The multiaddr of the bootstrap peer, or None if it has crashed.
        workers: The process IDs of the running validator and trainers, by name.
        deployment: The file with the contracts' addresses.
        contracts: Those addresses by name, or None while the contracts are being deployed.
    """

    chain: str
    chain_id: int
    rpc: str
    pid: int
    peer: str | None
    workers: dict[str, int]
    deployment: Path
    contracts: dict[str, str] | None


class _Settings(msgspec.Struct, frozen=True):
    """What the devnet last ran with. If `trainers` is None, the devnet is bare: it has no validator either."""

    chain: str = "embedded"
    trainers: int | None = workers.DEFAULT_TRAINERS

    def require_extras(self) -> None:
        """Raise HydraError if a process lacks an extra. The process itself would report that only in its log."""
        if self.trainers is None:
            return
        try:
            extras.require(extras.Extra.VALIDATOR)
        except HydraError as error:
            remedy = f"{error.remedy}; or pass --bare, for a chain without a validator or trainers"
            raise HydraError(error.what, remedy=remedy) from None


@dataclass(frozen=True, slots=True)
class Devnet:
    """A local chain with the contracts, a bootstrap peer, a validator and trainers.

    Its processes outlive the program that starts them, and all its state is in `folder`.

    Example:
        >>> devnet = Devnet(Path("devnet"))
        >>> devnet.up(user=my_address).rpc
        'http://127.0.0.1:8545'
        >>> devnet.down()
        True
    """

    folder: Path

    @property
    def trainers(self) -> int | None:
        """How many trainers `up` starts by default, or None if the devnet is *bare*: without validator or trainers."""
        return (self._saved_settings() or _Settings()).trainers

    def up(
        self,
        *,
        chain: str | None = None,
        trainers: int | None = None,
        bare: bool = False,
        port: int | None = None,
        listen: str = "",
        user: str = "",
    ) -> DevnetStatus:
        """Start whatever is not running yet, and return once it is ready for a job.

        `chain` and `trainers` default to what this devnet last ran with.

        Args:
            chain: The backend of a new devnet: "embedded" (the default), "ganache" or "anvil". It cannot be changed.
            trainers: Run this many trainers, and one validator. A new devnet has two trainers.
            bare: Run no validator and no trainers, until a later call gives `trainers`.
            port: The chain's port. By default 8545 if it is free; 0 picks any free one.
            listen: HOST:PORT of the bootstrap peer. By default, a free port on loopback.
            user: An address to top up to 20,000 HYDRA, with ether for gas.

        Raises:
            HydraError: An argument is invalid or contradicts the existing chain, another command is starting or
                stopping this devnet, an extra is missing, or a process failed to start. `down` stops those that did.
        """
        with self._locked():
            url = self._url()
            settings = self._choose_settings(chain, trainers, bare=bare)
            if url and port and not url.endswith(f":{port}"):
                raise HydraError(f"the devnet is already running at {url}", remedy="first run: hydra-node devnet down")
            settings.require_extras()
            url = self._chain_up(settings, port)
            bootstrap = services.BootstrapPeer(self.folder)
            peer = bootstrap.address() or bootstrap.up(listen or "127.0.0.1:0")
            network_file.write(self.folder, url, (peer,))
            if user:
                from hydra_node.devnet.deployer import Deployer

                Deployer(self.folder, url).top_up([user], workers.STAKE)
            if settings.trainers is None:
                workers.down(self.folder)
            else:
                workers.up(self.folder, settings.trainers, rpc=url, peer=peer)
            status = self.status()
        if status is None:
            raise HydraError("the devnet's chain has exited", remedy=f"see {self.folder / 'chain.log'}")
        return status

    def down(self) -> bool:
        """Stop all processes and keep the state. Return whether any was running.

        Raises:
            HydraError: Another command is starting or stopping this devnet, or a process cannot be killed.
        """
        if not self.folder.exists():
            return False
        with self._locked():
            stopped = [
                workers.down(self.folder),  # first, since they need the chain in order to leave their jobs
                services.BootstrapPeer(self.folder).down(),
                supervisor.stop(self.folder / _CHAIN_RECORD),
            ]
            remove(self.folder / network_file.NAME)
        return any(stopped)

    def status(self) -> DevnetStatus | None:
        """Describe the devnet, or return None if its chain is not running. Raises HydraError for a corrupt file."""
        from hydra_node.chain.deployment import Deployment

        record = supervisor.find(self.folder / _CHAIN_RECORD, str)
        if record is None:
            return None
        settings = self._saved_settings() or _Settings()
        deployment = self.folder / network_file.DEPLOYMENT
        return DevnetStatus(
            chain=settings.chain,
            chain_id=chains.CHAIN_ID,
            rpc=record.details,
            pid=record.process.pid,
            peer=services.BootstrapPeer(self.folder).address(),
            workers=workers.running(self.folder),
            deployment=deployment,
            contracts=Deployment.load(deployment).addresses if deployment.exists() else None,
        )

    def fund(self, address: str, amount: str | int = 1000) -> int:
        """Send test tokens, and ether for gas, to an address. Return the amount of tokens in wei.

        Raises:
            HydraError: The address or the amount is invalid, or the devnet is not running.
        """
        from hydra_node.devnet.deployer import Deployer

        tokens = HYDRA_TOKEN.parse(str(amount))
        if not tokens:
            raise HydraError(f"invalid amount {amount!r}", expected="an amount above 0")
        url = self._url()
        if url is None:
            raise HydraError(
                "no devnet is running here",
                remedy="if you joined a network, ask its operator for funds; to start your own: hydra-node devnet up",
            )
        Deployer(self.folder, url).fund(address, tokens)
        return tokens

    def _url(self) -> str | None:
        """Return the chain's URL, or None if it is not running."""
        record = supervisor.find(self.folder / _CHAIN_RECORD, str)
        return record.details if record else None

    def _saved_settings(self) -> _Settings | None:
        path = self.folder / _SETTINGS
        try:
            return msgspec.json.decode(path.read_bytes(), type=_Settings)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, RecursionError) as error:
            remedy = "delete it, and give the devnet's --chain to the next: hydra-node devnet up"
            raise HydraError(f"{path} is corrupt ({error})", remedy=remedy) from None

    def _choose_settings(self, chain: str | None, trainers: int | None, *, bare: bool) -> _Settings:
        """Complete the given settings with the saved ones. Raises HydraError if this devnet cannot run with them."""
        if chain is not None and chain not in chains.PROGRAMS:
            raise HydraError(f"unknown chain {chain[:80]!r}", expected=", ".join(chains.PROGRAMS))
        if bare and trainers is not None:
            raise HydraError("--trainers cannot be used with --bare", remedy="remove one of them")
        if trainers is not None and not 0 <= trainers <= workers.MAX_TRAINERS:
            raise HydraError(f"cannot run {trainers} trainers", expected=f"0 to {workers.MAX_TRAINERS}")
        saved = self._saved_settings()
        given = {"chain": chain, "trainers": trainers}
        changes = {name: value for name, value in given.items() if value is not None}
        settings = msgspec.structs.replace(saved or _Settings(), **changes)
        if bare:
            settings = msgspec.structs.replace(settings, trainers=None)
        if saved and settings.chain != saved.chain:
            # No backend reads another's database. It would start an empty chain with the same contract addresses,
            # on which all balances and jobs seem to have vanished.
            raise HydraError(
                f"this devnet was created with --chain {saved.chain}, and {chain} cannot read its balances and jobs",
                remedy=f"omit --chain to resume it; for a new devnet, use another HYDRA_HOME, "
                f"or stop this one and move {self.folder} away",
            )
        return settings

    def _chain_up(self, settings: _Settings, port: int | None) -> str:
        """Start the chain and deploy the contracts, skipping what is already done. Return the chain's URL."""
        from hydra_node.devnet.deployer import Deployer, mnemonic

        url = self._url()
        with contextlib.ExitStack() as on_failure:
            if url is None:
                # These are left over from a chain that crashed, whose port another may take.
                workers.down(self.folder)
                data = self.folder / "data"
                spec = chains.ChainSpec(settings.chain, data=data, mnemonic=mnemonic(self.folder))
                chain = on_failure.enter_context(_launch(spec, port, self.folder / "chain.log"))
                url = chain.rpc_url
                supervisor.PidFile(chain.child.identity, url).save(self.folder / _CHAIN_RECORD)
            deployer = Deployer(self.folder, url)
            is_deployed = deployer.is_deployed()
            # Saved only now, so that a backend which is missing or wrong does not become this devnet's for good.
            write_private(self.folder / _SETTINGS, msgspec.json.encode(settings))
            if not is_deployed:
                deployer.deploy()
            on_failure.pop_all()
        return url

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other commands from starting or stopping the devnet."""
        try:
            held = FileLock(private_directory(self.folder) / "lock").acquire(timeout=_LOCK_SECONDS)
        except Timeout:
            what = f"another command is starting or stopping the devnet in {self.folder}"
            raise HydraError(what, remedy="wait until it is done") from None
        with held:
            yield


def _launch(spec: chains.ChainSpec, port: int | None, log: Path) -> chains.LocalChain:
    if port is None:
        with contextlib.suppress(chains.PortTakenError):  # nobody asked for this port, so any other will do
            return chains.launch(replace(spec, port=DEFAULT_PORT), log)
    return chains.launch(replace(spec, port=port or 0), log)
