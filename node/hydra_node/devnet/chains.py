"""Launch a local Ethereum chain as a child process: the embedded one, Ganache or Anvil.

    spec = ChainSpec("ganache", block_time=1)
    with launch(spec, log=Path("chain.log")) as chain:
        Rpc(chain.rpc_url)

A launched chain funds the developer accounts of `spec.mnemonic`. It mines a block every `block_time` seconds, even if
the block is empty. With 0, it mines only when a transaction arrives. Ganache always mines a block for each transaction
as well; see `ganache.cjs`.
"""

import contextlib
import json
import os
import shutil
import socket
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self
from urllib.parse import urlsplit

import psutil

from hydra_node.chain.blocks import GAS_LIMIT
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.wallet.password import PASSWORD_VARIABLE
from hydra_node.errors import HydraError
from hydra_node.system import supervisor
from hydra_node.system.filesystem import private_directory
from hydra_node.system.processes import CHECKOUT, python_command

DEV_MNEMONIC = "test test test test test test test test test test test junk"
MNEMONIC_VARIABLE = "DEVNET_MNEMONIC"
DEV_ACCOUNTS = 10
DEV_ETHER = 1_000_000
CHAIN_ID = 1337
START_SECONDS = 60.0
_INSTALL_REMEDY = "use the built-in --chain embedded, or run `make install` in a checkout and use its hydra-node"


class ChainNotInstalledError(HydraError):
    """The program that runs the chosen local chain, such as Ganache, Node.js or Anvil, is not installed."""


class ChainFailedError(HydraError):
    """The process of a local chain exited or did not respond while it was starting."""


class PortTakenError(ChainFailedError):
    """A local chain cannot start, because another process already listens on its port."""

    def __init__(self, port: int) -> None:
        super().__init__(
            f"port {port} is already in use",
            remedy="stop the program that uses it, or choose another port (0 picks a free one)",
        )


@dataclass(frozen=True, slots=True)
class ChainSpec:
    """The options with which to launch a local Ethereum chain.

    Attributes:
        kind: The program: "embedded", "ganache" or "anvil".
        block_time: The seconds between blocks. With 0, only a transaction makes a block.
        chain_id: The chain's ID.
        port: The port of its JSON-RPC server. 0 picks a free one.
        data: The directory for its database. Without one, nothing persists.
        mnemonic: The phrase from which its prefunded accounts derive. The default is public, but a devnet's own is a
            secret. It is passed in the environment, which other users of the machine cannot read. Anvil takes it only
            on the command line, so it must never control real funds.
    """

    kind: str
    block_time: int = 1
    chain_id: int = CHAIN_ID
    port: int = 0
    data: Path | None = None
    mnemonic: str = DEV_MNEMONIC
    eager: bool = False
    """Whether the embedded chain also mines transactions as they arrive, as Ganache always does."""


@dataclass(frozen=True, slots=True)
class ChainCommand:
    """How to start a local chain: its command line, the variables to add to its environment, and its future URL."""

    arguments: tuple[str, ...]
    environment: dict[str, str] = field(repr=False)
    rpc_url: str


@dataclass(slots=True)
class LocalChain:
    """A local Ethereum chain that runs as the child process `child`. Leaving its context stops that process."""

    rpc_url: str
    chain_id: int
    child: supervisor.Child

    def stop(self) -> None:
        self.child.stop()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def command(spec: ChainSpec) -> ChainCommand:
    """Return the command line that would start a local chain, choosing a free port if needed, without starting it.

    Raises:
        ChainNotInstalledError: The chain's program is not installed.
    """
    port = spec.port or free_port()
    arguments = tuple(PROGRAMS[spec.kind](spec, str(port)))
    return ChainCommand(arguments, {MNEMONIC_VARIABLE: spec.mnemonic}, f"http://127.0.0.1:{port}")


def launch(spec: ChainSpec, log: Path) -> LocalChain:
    """Start a local chain as a background process whose output goes to the file `log`, and wait until it responds.

    Raises:
        ChainNotInstalledError: The chain's program is not installed.
        ChainFailedError: The port is taken, or the process exited or did not respond.
    """
    if spec.port and not _is_free(spec.port):
        raise PortTakenError(spec.port)
    invocation = command(spec)
    if spec.data is not None:
        private_directory(spec.data)
    url = invocation.rpc_url
    port = urlsplit(url).port or 0
    environment = os.environ | invocation.environment
    environment.pop(PASSWORD_VARIABLE, None)  # a script still has it, and the chain is other people's code
    child = supervisor.start("the chain", invocation.arguments, log, environment=environment)
    try:
        child.wait_until_ready(lambda: _listens(child.process.pid, port) and probe_chain_id(url), START_SECONDS)
    except supervisor.ProcessFailedError as error:
        if not _is_free(port):  # another program took it while the chain was starting
            raise PortTakenError(port) from None
        raise ChainFailedError(error.what, remedy=error.remedy) from None
    return LocalChain(url, spec.chain_id, child)


def probe_chain_id(url: str) -> int | None:
    """Ask the JSON-RPC server at `url` once for its chain ID, and return None if it gives no valid response."""
    try:
        return Rpc(url, retry_timeout=0).chain_id
    except RpcUnavailableError:
        return None


def free_port() -> int:
    """Return a TCP port that is free on the loopback interface now. It is not reserved, so others may take it."""
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _is_free(port: int) -> bool:
    try:
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        return False
    return True


def _listens(pid: int, port: int) -> bool:
    """Return whether the process or a descendant, rather than some other chain, listens on the port."""
    with contextlib.suppress(psutil.NoSuchProcess):
        started = psutil.Process(pid)
        for process in (started, *started.children(recursive=True)):
            for connection in process.net_connections("tcp"):
                if connection.status == psutil.CONN_LISTEN and connection.laddr.port == port:
                    return True
    return False


def _embedded(spec: ChainSpec, port: str) -> Iterator[str]:
    yield from python_command("-m", "hydra_node.devnet.embedded_chain", "--port", port)
    yield from ("--block-time", str(spec.block_time), "--chain-id", str(spec.chain_id))
    if spec.data is not None:
        yield from ("--data", str(spec.data))
    if spec.eager:
        yield "--eager"


def _ganache(spec: ChainSpec, port: str) -> Iterator[str]:
    options = {
        "chain": {"chainId": spec.chain_id, "networkId": spec.chain_id, "hardfork": "london"},
        "miner": {"blockTime": 0, "blockGasLimit": GAS_LIMIT, "callGasLimit": GAS_LIMIT},
        "wallet": {"totalAccounts": DEV_ACCOUNTS, "defaultBalance": DEV_ETHER},
        "logging": {"quiet": True},
        "database": {} if spec.data is None else {"dbPath": str(spec.data)},
    }
    yield from (node_program(), str(Path(__file__).with_name("ganache.cjs")), str(npm_package("ganache")))
    yield from (port, str(spec.block_time), json.dumps(options))


def _anvil(spec: ChainSpec, port: str) -> Iterator[str]:
    yield from (_anvil_program(), "--host", "127.0.0.1", "--port", port, "--chain-id", str(spec.chain_id))
    yield from ("--mnemonic", spec.mnemonic, "--accounts", str(DEV_ACCOUNTS), "--balance", str(DEV_ETHER))
    yield from ("--gas-limit", str(GAS_LIMIT), "--quiet")
    if spec.block_time:
        yield from ("--block-time", str(spec.block_time))
    if spec.data is not None:
        yield from ("--state", str(spec.data / "anvil.json"))


PROGRAMS: dict[str, Callable[[ChainSpec, str], Iterator[str]]] = {
    "embedded": _embedded,
    "ganache": _ganache,
    "anvil": _anvil,
}
"""For each kind of local chain, the function that yields its command line, given a `ChainSpec` and a port."""


def node_program() -> str:
    """Return the Node.js binary on PATH. Raises ChainNotInstalledError."""
    found = shutil.which("node")
    if found is None:
        raise ChainNotInstalledError("Node.js is not installed", remedy="install version 26 from https://nodejs.org")
    return found


def npm_package(name: str) -> Path:
    """Return the directory of an npm package in the checkout's `node_modules`. Raises ChainNotInstalledError."""
    package = CHECKOUT / "node_modules" / name
    if (package / "package.json").exists():
        return package
    raise ChainNotInstalledError(f"the npm package {name} is not installed", remedy=_INSTALL_REMEDY)


def _anvil_program() -> str:
    binary = next(CHECKOUT.glob("node_modules/@foundry-rs/anvil-*/bin/anvil*"), None)
    if binary is not None:
        if not os.access(binary, os.X_OK):
            binary.chmod(0o755)
        return str(binary)
    found = shutil.which("anvil")
    if found is None:
        raise ChainNotInstalledError("Anvil is not installed", remedy=_INSTALL_REMEDY)
    return found
