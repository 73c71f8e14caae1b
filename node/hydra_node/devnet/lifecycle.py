"""A development chain that runs as a daemon: `hydra-node devnet up | down | status`.

One directory holds `chain.json` (process record), `chain.log`, `data/` (chain database), `deployment.json` (contract
addresses), `deployer/` (the deployer's nonces) and `mnemonic`. The mnemonic is generated for each devnet: with the
well-known one, anybody who can send a transaction would own all its funds.
"""

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from eth_account.hdaccount import generate_mnemonic
from eth_account.types import Language
from filelock import FileLock, Timeout

from hydra_node.chain.bindings.contracts import HydraToken
from hydra_node.chain.contracts import deploy
from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.sender import Sender
from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.devnet.chains import ChainSpec, LocalChain, PortTakenError, launch
from hydra_node.devnet.daemon import Daemon, DevnetCorruptError, started_at
from hydra_node.devnet.embedded.accounts import dev_accounts
from hydra_node.errors import HydraError
from hydra_node.system.filesystem import private_directory, write_private

RECORD = "chain.json"
DEPLOYMENT = "deployment.json"
FUND_ETHER = 10**18
DEFAULT_PORT = 8545
_LOCK_SECONDS = 0.2


class DevnetBusyError(HydraError):
    """Another command is starting or stopping this devnet."""


class DevnetRunningError(HydraError):
    """The devnet is already running on a different port."""


class DevnetDownError(HydraError):
    """The devnet is not running."""


class ChainRecord(Daemon):
    """A running chain: the contents of `chain.json`."""

    kind: str
    rpc: str
    chain_id: int
    block_time: int


def up(directory: Path, kind: str = "embedded", *, block_time: int = 1, port: int | None = None) -> ChainRecord:
    """Start the chain and deploy the contracts, skipping what is already done.

    `port` None keeps a running chain's port and otherwise prefers 8545; 0 picks a free port. On failure, a chain that
    this call started is stopped. Raises DevnetRunningError, DevnetBusyError, and launch or deployment errors.
    """
    with locked(directory):
        record = running(directory)
        if record is not None:
            if port and not record.rpc.endswith(f":{port}"):
                raise DevnetRunningError(
                    f"the devnet is already running at {record.rpc}", remedy="stop it first: hydra-node devnet down"
                )
            _deploy_if_missing(directory, record)
            return record
        spec = ChainSpec(kind, block_time, port=port or 0, data=directory / "data", mnemonic=_mnemonic(directory))
        log = directory / "chain.log"
        chain = launch(spec, log) if port is not None else _launch_on_default_port(spec, log)
        try:
            record = _record(spec, chain)
            record.save(directory / RECORD)
            _deploy_if_missing(directory, record)
        except BaseException:
            chain.stop()
            (directory / RECORD).unlink(missing_ok=True)
            raise
        return record


def down(directory: Path) -> bool:
    """Stop the chain, keeping its data. Return whether it was running. Raises ProcessStuckError, DevnetBusyError."""
    if not (directory / RECORD).exists():
        return False
    with locked(directory):
        return ChainRecord.stop(directory / RECORD)


def running(directory: Path) -> ChainRecord | None:
    """Return the devnet's chain, or None if it is not running. Raises DevnetCorruptError."""
    return ChainRecord.find(directory / RECORD)


def contracts(directory: Path) -> dict[str, str] | None:
    """Return the contracts' addresses by name, or None if they have not been deployed."""
    path = directory / DEPLOYMENT
    return Deployment.load(path).addresses if path.exists() else None


def fund(directory: Path, account: str, tokens: int) -> None:
    """Send `tokens` wei of HYDRA, and ether for gas, from the deployer to `account`. Raises DevnetDownError."""
    record = _require_running(directory)
    grants = {account: deploy.Funds(FUND_ETHER, tokens)}
    deploy.fund(_deployer(directory, record), Deployment.load(directory / DEPLOYMENT), grants)


def top_up(directory: Path, accounts: Iterable[str], tokens: int) -> None:
    """Send each account what it lacks of `tokens` wei of HYDRA, and of ether for gas. Raises DevnetDownError."""
    record = _require_running(directory)
    deployment = Deployment.load(directory / DEPLOYMENT)
    rpc = Rpc(record.rpc, chain_id=record.chain_id)
    token = HydraToken(rpc, deployment.address(HydraToken.NAME))
    grants = {}
    for account in accounts:
        missing_ether = max(0, FUND_ETHER - rpc.balance_of(account))
        missing_tokens = max(0, tokens - token.balance_of(account))
        grants[account] = deploy.Funds(missing_ether, missing_tokens)
    deploy.fund(_deployer(directory, record), deployment, grants)


def _require_running(directory: Path) -> ChainRecord:
    record = running(directory)
    if record is None:
        raise DevnetDownError(
            "no devnet is running here",
            remedy="if you joined a network, ask its operator for funds; to start your own: hydra-node devnet up",
        )
    return record


def _launch_on_default_port(spec: ChainSpec, log: Path) -> LocalChain:
    try:
        return launch(replace(spec, port=DEFAULT_PORT), log)
    except PortTakenError:
        return launch(spec, log)


def _mnemonic(directory: Path) -> str:
    path = directory / "mnemonic"
    if not path.exists():
        if (directory / "data").exists():
            raise DevnetCorruptError(f"{path} is missing", remedy=f"stop the devnet and delete {directory}")
        write_private(path, generate_mnemonic(12, Language.ENGLISH).encode())
    return path.read_text(encoding="utf-8").strip()


def _deployer(directory: Path, record: ChainRecord) -> Sender:
    key = dev_accounts(_mnemonic(directory), 1)[0].key
    rpc = Rpc(record.rpc, chain_id=record.chain_id)
    return Sender(rpc, Wallet.from_key(key), private_directory(directory / "deployer"))


def _deploy_if_missing(directory: Path, record: ChainRecord) -> None:
    rpc = Rpc(record.rpc, chain_id=record.chain_id)
    if (directory / DEPLOYMENT).exists():
        with contextlib.suppress(InvalidDeploymentError):
            Deployment.load(directory / DEPLOYMENT).check(rpc)
            return
    deploy.deploy(rpc, _deployer(directory, record), directory / DEPLOYMENT)


def _record(spec: ChainSpec, chain: LocalChain) -> ChainRecord:
    assert chain.process is not None
    return ChainRecord(
        kind=spec.kind,
        pid=chain.process.pid,
        started=started_at(chain.process.pid) or "",
        rpc=chain.rpc_url,
        chain_id=chain.chain_id,
        block_time=spec.block_time,
    )


@contextlib.contextmanager
def locked(directory: Path) -> Iterator[None]:
    """Keep other commands from starting or stopping the devnet. Raises DevnetBusyError."""
    lock = FileLock(private_directory(directory) / "lock")
    try:
        lock.acquire(timeout=_LOCK_SECONDS)
    except Timeout:
        raise DevnetBusyError(
            f"another command is starting or stopping the devnet in {directory}", remedy="wait until it is done"
        ) from None
    try:
        yield
    finally:
        lock.release()
