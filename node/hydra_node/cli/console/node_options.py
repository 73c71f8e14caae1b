"""The option groups of commands that use a node's data directory, talk to peers, or run the node.

`balance` and `job list` rarely need a peer, so the peer-to-peer stack is imported only when one starts.
"""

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

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.wallet.keystore import WalletNotFoundError
from hydra_node.chain.wallet.secrets import SecretStore
from hydra_node.cli.console import session
from hydra_node.cli.console.account_options import SignerOptions, WalletOption
from hydra_node.cli.console.settings import home
from hydra_node.cli.daemon.election import Candidate
from hydra_node.cli.daemon.registry import Rank, Registration, register
from hydra_node.p2p.errors import InvalidAddressError
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.system.filesystem import private_directory

if TYPE_CHECKING:
    from hydra_node.cli.daemon.duties import Duties
    from hydra_node.ipfs.blockstore.store import BlockStore
    from hydra_node.p2p.host import Host
    from hydra_node.p2p.node.peer import PeerOptions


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
    str, typer.Option(envvar="HYDRA_LISTEN", help="HOST:PORT for peers. Default: loopback if all peers are local.")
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
        str | None, typer.Option(envvar="HYDRA_IPFS_API", help="Multiaddr of a Kubo daemon's RPC API to bridge to.")
    ] = None

    @contextlib.asynccontextmanager
    async def ephemeral_host(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a peer with temporary storage to fetch documents. With `client`, also discover peers on chain."""
        # A file that cannot be deleted must not fail a command such as `claim`, whose transactions are mined by then.
        with tempfile.TemporaryDirectory(prefix="hydra-", ignore_cleanup_errors=True) as folder:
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
        from hydra_node.p2p.node.peer import PeerOptions

        private_directory(self.folder)
        temporary = replace(self, listen=self.listen and f"{self.listen.rpartition(':')[0]}:0", announce="")
        async with temporary._peer(client, PeerOptions(client_mode=True), guest=True) as host:
            yield host

    @contextlib.asynccontextmanager
    async def _peer(
        self, client: ChainClient | None, options: PeerOptions, *, guest: bool = False
    ) -> AsyncIterator[Host]:
        """With `client`, also discover peers on chain, and publish this node's address there if `announce` is set."""
        from hydra_node.p2p.host import Host, default_listen_address, parse_listen
        from hydra_node.protocol.jobs import rendezvous

        peers = session.bootstrap(self.bootstrap)
        listen = self.listen
        if self.announce:
            if not listen or parse_listen(listen)[1] == 0:
                raise InvalidAddressError(
                    f"cannot announce {self.announce} without a fixed port", remedy="pass --listen 0.0.0.0:4001"
                )
            options = replace(options, advertise=parse_listen(f"{self.announce}:0")[0])
        if client is not None and not listen and not peers:
            announced = await asyncio.to_thread(rendezvous.announced_peers, client)
            if announced:
                listen = default_listen_address(address.host for address in announced)

        starting = Host.start(
            self.folder,
            listen=listen,
            bootstrap=peers,
            guest=guest,
            upload_limit=self.upload_limit,
            options=options,
            ipfs_api=self.ipfs_api,
        )
        async with starting as host, contextlib.AsyncExitStack() as stack:
            if client is not None:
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
        typer.Option(envvar="HYDRA_UPLOAD_LIMIT", min=0.001, callback=_to_bytes_per_second, help="Upload cap in MB/s."),
    ] = None

    @contextlib.asynccontextmanager
    async def shared(self, client: ChainClient, *jobs: int) -> AsyncIterator[Host]:
        """Yield a guest, and run the node whenever no other process does. The caller handles `jobs` itself."""
        with register(self.folder, Rank.COMMAND, unlocked=client.sender is not None) as me:
            me.update(attending=jobs)
            async with Candidate(self.folder, me, partial(self.node, client)).standing(), self.guest(client) as host:
                yield host

    @contextlib.asynccontextmanager
    async def exclusive(self, client: ChainClient, *, keys: bool = False) -> AsyncIterator[tuple[Host, Registration]]:
        """Take the node over for a role that needs its peer key. Raises DirectoryBusyError if another one has it.

        Yields the node, and the registration in which a trainer publishes its jobs. `keys` is as for `node`.
        """
        with register(self.folder, Rank.EXCLUSIVE, unlocked=client.sender is not None) as me:
            candidate = Candidate(self.folder, me, partial(self.node, client, keys=keys))
            async with candidate.standing():
                assert candidate.host is not None
                yield candidate.host, me

    @contextlib.asynccontextmanager
    async def node(
        self,
        client: ChainClient | None,
        options: PeerOptions | None = None,
        *,
        keys: bool = True,
        on_poll: Callable[[Duties], None] = lambda _: None,
    ) -> AsyncIterator[Host]:
        """Run the node. With `client`, it also performs the wallet's duties and, with `keys`, serves sealed data."""
        from hydra_node.cli.daemon.duties import Duties
        from hydra_node.p2p.node.peer import PeerOptions
        from hydra_node.protocol.campaigns.keys import KeyExchange

        tasks = TaskOwner()
        async with self._peer(client, options or PeerOptions()) as host:
            try:
                if client is not None:
                    if keys:
                        tasks.start(KeyExchange(host, client).follow_revocations())
                    with contextlib.suppress(WalletNotFoundError):  # a bootstrap peer needs no wallet
                        account = client.address if client.sender else self.address()
                        tasks.start(Duties(host, client, account).run(on_poll))
                yield host
            finally:
                await tasks.close()


@dataclass(frozen=True, kw_only=True)
class WorkerNodeOptions(NodeOptions):
    """The options of a trainer's or validator's node, whose stake lets it publish its address on chain."""

    announce: Annotated[str, typer.Option(help="Public IP to publish on chain for good. Needs a --listen port.")] = ""
