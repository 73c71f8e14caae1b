"""Wallet, chain and host setup for commands that run a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.console import session
from hydra_node.console.options import home, wallet_address

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.wallet.secrets import SecretStore
    from hydra_node.daemon.duties import Duties
    from hydra_node.daemon.registry import Registration
    from hydra_node.host import Host
    from hydra_node.p2p.node.peer import NodeOptions as PeerOptions


@dataclass(frozen=True)
class NodeOptions:
    """A node's command-line options. Empty values fall back to the devnet's settings or the defaults.

    `upload_limit` is in bytes per second. `announce` is the IP address to publish on chain for peer discovery.
    """

    wallet: str
    rpc: str = ""
    deployment: Path | None = None
    keystore: Path | None = None
    password_file: Path | None = None
    data_dir: Path | None = None
    bootstrap: tuple[str, ...] = ()
    listen: str = ""
    upload_limit: float | None = None
    announce: str = ""

    @property
    def folder(self) -> Path:
        """The data directory, which holds blocks, the peer key, secrets and journals."""
        return self.data_dir or home() / "nodes" / self.wallet

    @cached_property
    def password(self) -> str:
        """The wallet's password, which is read once. Raises PasswordMissingError."""
        from hydra_node.chain.wallet.password import read_password

        return read_password(self.password_file)

    @property
    def account(self) -> str:
        """The wallet's address. Raises WalletNotFoundError."""
        return wallet_address(self.keystore, self.wallet)

    def client(self) -> ChainClient:
        """Return a chain client that signs with the wallet. Raises HydraError if a setting is missing."""
        return session.open_chain(
            self.rpc, self.deployment, keystore=self.keystore, wallet=self.wallet, password=lambda: self.password
        )

    def secrets(self) -> SecretStore:
        from hydra_node.chain.wallet.secrets import SecretStore

        return SecretStore(self.folder / "secrets")

    @contextlib.asynccontextmanager
    async def guest(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run a temporary peer that fetches into the node's block store, whether or not the node is running."""
        from hydra_node.chain.files import private_directory
        from hydra_node.p2p.node.peer import NodeOptions as PeerOptions

        private_directory(self.folder)
        temporary = replace(self, listen=self.listen and f"{self.listen.rpartition(':')[0]}:0", announce="")
        async with temporary._peer(client, PeerOptions(client_mode=True), guest=True) as host:
            yield host

    @contextlib.asynccontextmanager
    async def shared(self, client: ChainClient, *jobs: int) -> AsyncIterator[Host]:
        """Yield a guest, and run the node whenever no other process does. The caller handles `jobs` itself."""
        from hydra_node.daemon.election import Candidate
        from hydra_node.daemon.registry import Rank, register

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
        from hydra_node.daemon.election import Candidate
        from hydra_node.daemon.registry import Rank, register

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
        from hydra_node.p2p.tasks import TaskOwner

        advertise, tasks = announced_host(self.announce, self.listen) if self.announce else None, TaskOwner()
        async with self._peer(client, replace(options or PeerOptions(), advertise=advertise)) as host:
            try:
                if client is not None:
                    from hydra_node.campaigns.keys import KeyExchange
                    from hydra_node.daemon.duties import Duties

                    if keys:
                        tasks.start(KeyExchange(host, client).follow_revocations())
                    with contextlib.suppress(WalletNotFoundError):  # a bootstrap peer needs no wallet
                        on_duties(duties := Duties(host, client, client.address if client.sender else self.account))
                        tasks.start(duties.run())
                yield host
            finally:
                await tasks.close()

    @contextlib.asynccontextmanager
    async def _peer(
        self, client: ChainClient | None, options: PeerOptions, *, guest: bool = False
    ) -> AsyncIterator[Host]:
        """With `client`, also discover peers on chain, and publish this node's address there if `announce` is set."""
        from hydra_node.host import Host

        start = session.bootstrap(list(self.bootstrap))
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(
                Host.start(
                    self.folder,
                    listen=self.listen or await _listen_address(start, client),
                    bootstrap=start,
                    guest=guest,
                    upload_limit=self.upload_limit,
                    options=options,
                )
            )
            if client is not None:
                from hydra_node.jobs import rendezvous

                if self.announce:
                    await asyncio.to_thread(rendezvous.announce, client, host.identity, host.address)
                await stack.enter_async_context(rendezvous.discover_peers(host.node, client))
            yield host


async def _listen_address(bootstrap: list[str], client: ChainClient | None) -> str:
    """Return a listen address suited to the peers announced on chain, or "" to let the host choose."""
    from hydra_node.host import default_listen_address
    from hydra_node.jobs import rendezvous

    if bootstrap or client is None:
        return ""
    announced = [address.host for address in await asyncio.to_thread(rendezvous.announced_peers, client)]
    return default_listen_address(announced) if announced else ""


def announced_host(text: str, listen: str) -> str:
    """Parse the IP address to announce and check that `listen` has a fixed port. Raises InvalidAddressError."""
    from hydra_node.host import parse_listen
    from hydra_node.p2p.errors import InvalidAddressError

    host, _ = parse_listen(f"{text}:0")
    if not listen or parse_listen(listen)[1] == 0:
        raise InvalidAddressError(f"cannot announce {text} without a fixed port", remedy="pass --listen 0.0.0.0:4001")
    return host
