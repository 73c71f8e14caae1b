"""A development chain that runs as a daemon: `hydra-node devnet up | down | status`.

One directory holds `chain.json` (process record), `chain.log`, `data/` (chain database), `deployment.json` (contract
addresses), `deployer/` (the deployer's nonces) and `mnemonic`. The mnemonic is generated for each devnet: with the
well-known one, anybody who can send a transaction would own all its funds.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from filelock import FileLock, Timeout
from pydantic import BaseModel, ConfigDict, Field, ValidationError

from hydra_node.chain.deployment import Deployment, InvalidDeploymentError
from hydra_node.chain.files import private_directory, write_private
from hydra_node.devnet.chains import ChainFailedError, ChainSpec, LocalChain, PortTakenError, launch
from hydra_node.devnet.daemon import started_at, terminate_process
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.deploy import Parameters
    from hydra_node.chain.rpc.client import Rpc
    from hydra_node.chain.tx.sender import Sender

FUND_ETHER = 10**18
DEFAULT_PORT = 8545
_LOCK_SECONDS = 0.2


class DevnetBusyError(HydraError):
    """Another command is starting or stopping this devnet."""


class DevnetRunningError(HydraError):
    """The devnet is already running on a different port."""


class DevnetDownError(HydraError):
    """The devnet is not running."""


class DevnetCorruptError(HydraError):
    """The devnet's process record or mnemonic is unreadable."""


class ChainRecord(BaseModel):
    """The contents of `chain.json`."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    kind: str
    pid: int = Field(ge=1)
    started: str
    rpc: str
    chain_id: int = Field(ge=1)
    block_time: int = Field(ge=0)


@dataclass(frozen=True, slots=True)
class Status:
    """Devnet status. `block` and `timestamp` describe the latest block; `contracts` maps names to addresses."""

    running: bool
    directory: Path
    kind: str | None = None
    pid: int | None = None
    rpc: str | None = None
    chain_id: int | None = None
    block: int | None = None
    timestamp: int | None = None
    contracts: dict[str, str] | None = None


@dataclass(frozen=True, slots=True)
class Devnet:
    """The files of one devnet."""

    directory: Path

    @property
    def record(self) -> Path:
        return self.directory / "chain.json"

    @property
    def log(self) -> Path:
        return self.directory / "chain.log"

    @property
    def data(self) -> Path:
        return self.directory / "data"

    @property
    def deployment(self) -> Path:
        return self.directory / "deployment.json"

    @property
    def deployer(self) -> Path:
        return self.directory / "deployer"


def up(
    directory: Path,
    kind: str = "embedded",
    *,
    block_time: int = 1,
    chain_id: int = 1337,
    port: int | None = None,
    parameters: Parameters | None = None,
) -> Status:
    """Start the chain and deploy the contracts, skipping what is already done, and return the status.

    `port` None keeps a running chain's port and otherwise prefers 8545; 0 picks a free port. On failure, a chain that
    this call started is stopped. Raises DevnetRunningError, DevnetBusyError, and launch or deployment errors.
    """
    devnet = Devnet(directory)
    with _locked(devnet):
        record = running_record(devnet)
        if record is not None:
            if port and not record.rpc.endswith(f":{port}"):
                raise DevnetRunningError(
                    f"the devnet is already running at {record.rpc}", remedy="stop it first: hydra-node devnet down"
                )
            _mnemonic(devnet)
            _deploy_if_missing(devnet, record, parameters)
            return status(directory)
        spec = ChainSpec(kind, block_time, chain_id, port or 0, devnet.data, _mnemonic(devnet))
        chain = launch(spec, devnet.log) if port is not None else _launch_on_default_port(spec, devnet.log)
        try:
            record = _record(spec, chain)
            write_private(devnet.record, record.model_dump_json(indent=2).encode())
            _deploy_if_missing(devnet, record, parameters)
        except BaseException:
            chain.stop()
            devnet.record.unlink(missing_ok=True)
            raise
        return status(directory)


def down(directory: Path) -> bool:
    """Stop the chain, keeping its data. Return whether it was running. Raises ProcessStuckError, DevnetBusyError."""
    devnet = Devnet(directory)
    if not devnet.record.exists():
        return False
    with _locked(devnet):
        record = running_record(devnet)
        if record is not None:
            terminate_process(record.pid, record.started)
        devnet.record.unlink(missing_ok=True)
        return record is not None


def status(directory: Path) -> Status:
    devnet = Devnet(directory)
    contracts = Deployment.load(devnet.deployment).addresses if devnet.deployment.exists() else None
    record = running_record(devnet)
    if record is None:
        return Status(False, directory, contracts=contracts)
    head = _rpc(record).request("eth_getBlockByNumber", "latest", False)
    return Status(
        running=True,
        directory=directory,
        kind=record.kind,
        pid=record.pid,
        rpc=record.rpc,
        chain_id=record.chain_id,
        block=int(head["number"], 16),
        timestamp=int(head["timestamp"], 16),
        contracts=contracts,
    )


def fund(directory: Path, account: str, tokens: int) -> None:
    """Send `tokens` wei of HYDRA, and ether for gas, from the deployer to `account`. Raises DevnetDownError."""
    from hydra_node.chain.contracts.deploy import Funds
    from hydra_node.chain.contracts.deploy import fund as send

    devnet = Devnet(directory)
    record = running_record(devnet)
    if record is None:
        raise DevnetDownError(
            "no devnet is running here",
            remedy="if you joined a network, ask its operator for funds; to start your own: hydra-node devnet up",
        )
    send(_deployer(devnet, record), Deployment.load(devnet.deployment), {account: Funds(FUND_ETHER, tokens)})


def _launch_on_default_port(spec: ChainSpec, log: Path) -> LocalChain:
    try:
        return launch(replace(spec, port=DEFAULT_PORT), log)
    except PortTakenError:
        return launch(spec, log)


def _mnemonic(devnet: Devnet) -> str:
    from hydra_node.devnet.embedded.accounts import stored_mnemonic

    path = devnet.directory / "mnemonic"
    if devnet.data.exists() and not path.exists():
        raise DevnetCorruptError(f"{path} is missing", remedy=f"stop the devnet and delete {devnet.directory}")
    return stored_mnemonic(path)


def _deployer(devnet: Devnet, record: ChainRecord) -> Sender:
    from hydra_node.chain.tx.sender import Sender
    from hydra_node.chain.wallet.keystore import Wallet

    key = LocalChain(record.rpc, record.chain_id, mnemonic=_mnemonic(devnet)).deployer_key()
    return Sender(_rpc(record), Wallet.from_key(key), private_directory(devnet.deployer))


def _deploy_if_missing(devnet: Devnet, record: ChainRecord, parameters: Parameters | None) -> None:
    from hydra_node.chain.contracts.deploy import deploy

    rpc = _rpc(record)
    if devnet.deployment.exists():
        with contextlib.suppress(InvalidDeploymentError):
            Deployment.load(devnet.deployment).check(rpc)
            return
    deploy(rpc, _deployer(devnet, record), devnet.deployment, parameters)


def _rpc(record: ChainRecord) -> Rpc:
    from hydra_node.chain.rpc.client import Rpc

    return Rpc(record.rpc, chain_id=record.chain_id)


def _record(spec: ChainSpec, chain: LocalChain) -> ChainRecord:
    assert chain.process is not None
    started = started_at(chain.process.pid)
    if started is None:
        raise ChainFailedError("the chain exited immediately after starting", remedy="see its log")
    return ChainRecord(
        kind=spec.kind,
        pid=chain.process.pid,
        started=started,
        rpc=chain.rpc_url,
        chain_id=chain.chain_id,
        block_time=spec.block_time,
    )


def running_record(devnet: Devnet) -> ChainRecord | None:
    """Return the record if the process it describes is still running."""
    try:
        record = ChainRecord.model_validate_json(devnet.record.read_bytes())
    except FileNotFoundError:
        return None
    except (ValidationError, OSError) as error:
        raise DevnetCorruptError(
            f"cannot read {devnet.record}", remedy="stop the chain manually if it is running, then delete the file"
        ) from error
    return record if started_at(record.pid) == record.started else None


@contextlib.contextmanager
def _locked(devnet: Devnet) -> Iterator[None]:
    lock = FileLock(private_directory(devnet.directory) / "lock")
    try:
        lock.acquire(timeout=_LOCK_SECONDS)
    except Timeout:
        raise DevnetBusyError(
            f"another command is starting or stopping the devnet in {devnet.directory}", remedy="wait until it is done"
        ) from None
    try:
        yield
    finally:
        lock.release()
