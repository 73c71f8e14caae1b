"""The option groups of commands that use a node's data directory, talk to peers, or run the node."""

from __future__ import annotations

import asyncio
import contextlib
import math
import shlex
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from hydra_node.chain.files import private_directory
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import SignerOptions, WalletOption
from hydra_node.cli.console.options import home
from hydra_node.p2p.errors import InvalidAddressError
from hydra_node.p2p.tasks import TaskOwner

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.cli.daemon.duties import Duties
    from hydra_node.cli.daemon.registry import Registration
    from hydra_node.ipfs.blockstore.store import BlockStore
    from hydra_node.p2p.host import Host
    from hydra_node.p2p.node.peer import NodeOptions as PeerOptions


def _to_bytes_per_second(megabytes: float | None) -> float | None:
    if megabytes is not None and not math.isfinite(megabytes):
        raise typer.BadParameter(f"expected a finite number of MB/s, got {megabytes}")
    return None if megabytes is None else megabytes * 1e6


DataDirOption = Annotated[
    Path | None, typer.Option(envvar="HYDRA_DATA_DIR", help="Directory for the node's blocks and state.")
]
BootstrapOption = Annotated[
    list[str], typer.Option(envvar="HYDRA_BOOTSTRAP", help="Multiaddr of a bootstrap peer. Repeatable.")
]
ListenOption = Annotated[
    str,
    typer.Option(
        envvar="HYDRA_LISTEN",
        help="HOST:PORT to listen on for peers; port 0 picks a free port. Default: loopback if all bootstrap peers are "
        "local, otherwise all interfaces.",
        show_default=False,
    ),
]


@dataclass(frozen=True, kw_only=True)
class StoreOptions:
    """The options that locate a node's data directory."""

    wallet: WalletOption = "me"
    data_dir: DataDirOption = None

    @property
    def folder(self) -> Path:
        """The data directory, which holds blocks, the peer key, secrets and journals."""
        return self.data_dir or home() / "nodes" / self.wallet

    @property
    def status_command(self) -> str:
        """The command that shows the node in this data directory."""
        folder = ["--data-dir", str(self.data_dir)] if self.data_dir else []
        return shlex.join(["hydra-node", "node", "status", "--wallet", self.wallet, *folder])

    def block_store(self) -> BlockStore:
        from hydra_node.ipfs.blockstore.store import BlockStore

        return BlockStore(self.folder / "store")

    def secrets(self) -> SecretStore:
        return SecretStore(self.folder / "secrets")


@dataclass(frozen=True, kw_only=True)
class SwarmOptions:
    """The options of a command that fetches content from peers."""

    bootstrap: BootstrapOption = field(default_factory=list)
    ipfs_api: Annotated[
        str | None,
        typer.Option(
            envvar="HYDRA_IPFS_API",
            metavar="MULTIADDR",
            help="RPC API of a Kubo daemon to fetch from and publish to, such as /ip4/127.0.0.1/tcp/5001.",
        ),
    ] = None

    @contextlib.asynccontextmanager
    async def ephemeral_host(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a peer with temporary storage to fetch documents. With `client`, also discover peers on chain."""
        with tempfile.TemporaryDirectory(prefix="hydra-") as folder:
            options = GuestOptions(data_dir=Path(folder), bootstrap=self.bootstrap, ipfs_api=self.ipfs_api)
            async with options.guest(client) as host:
                yield host


@dataclass(frozen=True, kw_only=True)
class GuestOptions(SwarmOptions, StoreOptions):
    """The options of a command that fetches content into a node's block store, but does not run the node.

    Attributes:
        listen: HOST:PORT for peers, or "" to choose one.
        upload_limit: Bytes per second, or None for no limit.
        announce: The IP address to publish on chain for peer discovery, or "" to publish none.
    """

    # Only the subclasses offer these as options.
    listen: str = ""
    upload_limit: float | None = None
    announce: str = ""

    @contextlib.asynccontextmanager
    async def guest(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a temporary peer that fetches into the node's block store, whether or not the node is running."""
        from hydra_node.p2p.node.peer import NodeOptions as PeerOptions

        private_directory(self.folder)
        temporary = replace(self, listen=self.listen and f"{self.listen.rpartition(':')[0]}:0", announce="")
        async with temporary._peer(client, PeerOptions(client_mode=True), guest=True) as host:
            yield host

    @contextlib.asynccontextmanager
    async def _peer(
        self, client: ChainClient | None, options: PeerOptions, *, guest: bool = False
    ) -> AsyncIterator[Host]:
        """With `client`, also discover peers on chain, and publish this node's address there if `announce` is set."""
        from hydra_node.p2p.host import Host

        start = session.bootstrap(self.bootstrap)
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(
                Host.start(
                    self.folder,
                    listen=self.listen or await _listen_address(start, client),
                    bootstrap=start,
                    guest=guest,
                    upload_limit=self.upload_limit,
                    options=options,
                    ipfs_api=self.ipfs_api,
                )
            )
            if client is not None:
                from hydra_node.protocol.jobs import rendezvous

                if self.announce:
                    await asyncio.to_thread(rendezvous.announce, client, host.identity, host.address)
                await stack.enter_async_context(rendezvous.discover_peers(host.node, client))
            yield host


@dataclass(frozen=True, kw_only=True)
class NodeOptions(GuestOptions, SignerOptions):
    """The options of a command that runs a wallet's node."""

    listen: ListenOption = ""
    upload_limit: Annotated[
        float | None,
        typer.Option(
            envvar="HYDRA_UPLOAD_LIMIT",
            min=0.001,
            callback=_to_bytes_per_second,
            help="Maximum upload rate in MB/s, for blocks and gradients. Default: unlimited.",
        ),
    ] = None

    @contextlib.asynccontextmanager
    async def shared(self, client: ChainClient, *jobs: int) -> AsyncIterator[Host]:
        """Yield a guest, and run the node whenever no other process does. The caller handles `jobs` itself."""
        from hydra_node.cli.daemon.election import Candidate
        from hydra_node.cli.daemon.registry import Rank, register

        with register(self.folder, Rank.COMMAND, unlocked=client.sender is not None) as me:
            me.update(attending=jobs)
            async with Candidate(self.folder, me, partial(self.node, client)).standing(), self.guest(client) as host:
                yield host

    @contextlib.asynccontextmanager
    async def host(
        self, client: ChainClient | None = None, on_register: Callable[[Registration], None] | None = None
    ) -> AsyncIterator[Host]:
        """Take the node over for a role that needs its peer key. Raises DirectoryBusyError if another one has it.

        A trainer passes `on_register` to publish its jobs. The other roles serve the keys of sealed data themselves.
        """
        from hydra_node.cli.daemon.election import Candidate
        from hydra_node.cli.daemon.registry import Rank, register

        with register(self.folder, Rank.EXCLUSIVE, unlocked=bool(client and client.sender)) as me:
            if on_register:
                on_register(me)
            candidate = Candidate(self.folder, me, partial(self.node, client, keys=on_register is not None))
            async with candidate.standing():
                assert candidate.host is not None
                yield candidate.host

    @contextlib.asynccontextmanager
    async def node(
        self,
        client: ChainClient | None,
        options: PeerOptions | None = None,
        *,
        keys: bool = True,
        on_duties: Callable[[Duties], None] = lambda _: None,
    ) -> AsyncIterator[Host]:
        """Run the node. With `client`, it also performs the wallet's duties and, with `keys`, serves sealed data."""
        from hydra_node.chain.wallet.keystore import WalletNotFoundError
        from hydra_node.p2p.node.peer import NodeOptions as PeerOptions

        advertise, tasks = announced_host(self.announce, self.listen) if self.announce else None, TaskOwner()
        async with self._peer(client, replace(options or PeerOptions(), advertise=advertise)) as host:
            try:
                if client is not None:
                    from hydra_node.cli.daemon.duties import Duties
                    from hydra_node.protocol.campaigns.keys import KeyExchange

                    if keys:
                        tasks.start(KeyExchange(host, client).follow_revocations())
                    with contextlib.suppress(WalletNotFoundError):  # a bootstrap peer needs no wallet
                        on_duties(duties := Duties(host, client, client.address if client.sender else self.address()))
                        tasks.start(duties.run())
                yield host
            finally:
                await tasks.close()


@dataclass(frozen=True, kw_only=True)
class WorkerNodeOptions(NodeOptions):
    """The options of a trainer's or validator's node, whose stake lets it publish its address on chain."""

    announce: Annotated[
        str,
        typer.Option(
            help="Public IP address to publish on chain, permanently, for peer discovery. "
            "Requires a fixed --listen port."
        ),
    ] = ""


async def _listen_address(bootstrap: list[str], client: ChainClient | None) -> str:
    """Return a listen address suited to the peers announced on chain, or "" to let the host choose."""
    from hydra_node.p2p.host import default_listen_address
    from hydra_node.protocol.jobs import rendezvous

    if bootstrap or client is None:
        return ""
    announced = [address.host for address in await asyncio.to_thread(rendezvous.announced_peers, client)]
    return default_listen_address(announced) if announced else ""


def announced_host(text: str, listen: str) -> str:
    """Parse the IP address to announce and check that `listen` has a fixed port. Raises InvalidAddressError."""
    from hydra_node.p2p.host import parse_listen

    host, _ = parse_listen(f"{text}:0")
    if not listen or parse_listen(listen)[1] == 0:
        raise InvalidAddressError(f"cannot announce {text} without a fixed port", remedy="pass --listen 0.0.0.0:4001")
    return host
