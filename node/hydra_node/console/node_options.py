"""Wallet, chain and host setup for commands that run a node."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.console import session
from hydra_node.console.options import home

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.chain.wallet.secrets import SecretStore
    from hydra_node.host import Host


@dataclass(frozen=True, slots=True)
class NodeOptions:
    """A node's command-line options. Empty values fall back to the devnet's settings or the defaults.

    `upload_limit` is in bytes per second. `announce` is the IP address to publish on chain for peer discovery.
    Other peers do not store the address of an ephemeral node.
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
    ephemeral: bool = False

    @property
    def folder(self) -> Path:
        """The data directory, which holds blocks, the peer key, secrets and journals."""
        return self.data_dir or home() / "nodes" / self.wallet

    def client(self) -> ChainClient:
        """Return a chain client that signs with the wallet. Raises HydraError if a setting is missing."""
        return session.open_chain(
            self.rpc, self.deployment, keystore=self.keystore, wallet=self.wallet, password_file=self.password_file
        )

    def secrets(self) -> SecretStore:
        from hydra_node.chain.wallet.secrets import SecretStore

        return SecretStore(self.folder / "secrets")

    @contextlib.asynccontextmanager
    async def host(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """Run the node's peer and block store for the duration of the context.

        With `client`, also discover peers on chain, and publish this node's address there if `announce` is set.
        """
        from hydra_node.host import Host
        from hydra_node.p2p.node.peer import NodeOptions as PeerOptions

        options = PeerOptions(
            advertise=announced_host(self.announce, self.listen) if self.announce else None, client_mode=self.ephemeral
        )
        start = session.bootstrap(list(self.bootstrap))
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(
                Host.start(
                    self.folder,
                    listen=self.listen or await _listen_address(start, client),
                    bootstrap=start,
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
