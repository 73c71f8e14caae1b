"""What the commands that run a node of their own share: account, chain, host."""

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
    """The options of one participant, as given on its command line; empty ones mean the devnet's or the defaults.

    `upload_limit` is in bytes a second. `announce` is the IP address to write on chain for newcomers. Who is `visiting`
    is gone in a moment, so that nobody remembers it.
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
    visiting: bool = False

    @property
    def folder(self) -> Path:
        """Where this participant keeps its blocks, keys of its peer, secrets and journals."""
        return self.data_dir or home() / "nodes" / self.wallet

    def client(self) -> ChainClient:
        """The chain, with the wallet that sends. Raises HydraError naming what is missing."""
        return session.chain(
            self.rpc,
            self.deployment,
            keystore=self.keystore,
            wallet=self.wallet,
            password_file=self.password_file,
        )

    def secrets(self) -> SecretStore:
        from hydra_node.chain.wallet.secrets import SecretStore

        return SecretStore(self.folder / "secrets")

    @contextlib.asynccontextmanager
    async def host(self, client: ChainClient | None = None) -> AsyncIterator[Host]:
        """This participant's peer and store, running within the context.

        With a `client` it finds other peers through the chain too, and is found there if it is to be announced.
        """
        from hydra_node.host import Host
        from hydra_node.p2p.node.peer import NodeOptions as PeerOptions

        options = PeerOptions(
            advertise=announced_host(self.announce, self.listen) if self.announce else None, visiting=self.visiting
        )
        start = session.bootstrap(list(self.bootstrap))
        async with contextlib.AsyncExitStack() as stack:
            host = await stack.enter_async_context(
                Host.start(
                    self.folder,
                    listen=self.listen or await _listening(start, client),
                    bootstrap=start,
                    upload_limit=self.upload_limit,
                    options=options,
                )
            )
            if client is not None:
                from hydra_node.jobs import rendezvous

                if self.announce:
                    await asyncio.to_thread(rendezvous.announce, client, host.identity, host.address)
                await stack.enter_async_context(rendezvous.meeting(host.node, client))
            yield host


async def _listening(bootstrap: list[str], client: ChainClient | None) -> str:
    """Where to listen for the peers that the chain names; empty, for the host to decide, with others to start from."""
    from hydra_node.host import listening
    from hydra_node.jobs import rendezvous

    if bootstrap or client is None:
        return ""
    announced = [address.host for address in await asyncio.to_thread(rendezvous.announced, client)]
    return listening(announced) if announced else ""


def announced_host(text: str, listen: str) -> str:
    """The IP address to announce for a node that listens there. Raises InvalidAddressError."""
    from hydra_node.host import parse_listen
    from hydra_node.p2p.errors import InvalidAddressError

    host, _ = parse_listen(f"{text}:0")
    if not listen or parse_listen(listen)[1] == 0:
        raise InvalidAddressError(
            f"{text} cannot be announced without a port that stays", remedy="name one: --listen 0.0.0.0:4001"
        )
    return host
