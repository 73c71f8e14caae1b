"""Which peer key a wallet's node uses, and how it makes sure that no other machine uses the same one.

A trainer, a validator and a gateway are known on chain by their peer key. It derives from the wallet and the network,
so a new machine needs only the wallet's file to take over. Two machines with that key would take each other's
connections, so such a node looks for its key among the peers before it starts, and keeps watch while it runs.

Only an authenticated connection counts as proof. No stranger can therefore stop a node, and a machine that has crashed
or is asleep leaves no lease behind that would have to expire.
"""

from __future__ import annotations

import asyncio
import platform
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.p2p.address import PeerAddress
    from hydra_node.p2p.host import Host
    from hydra_node.p2p.identity import Identity, PeerId

WATCH_SECONDS = 60.0

StartGuest = Callable[[], AbstractAsyncContextManager["Host"]]
"""Starts a peer with a temporary key, since a node cannot connect to its own."""


class WalletInUseError(HydraError):
    """Another node runs with the peer key of this wallet."""


def wallet_identity(client: ChainClient) -> Identity:
    """Return the peer key that the client's wallet binds on chain. It is the same on every machine."""
    from hydra_node.p2p.identity import Identity

    return Identity.from_seed(client.derive_secret("peer-key"))


def local_identity(client: ChainClient, folder: Path) -> Identity:
    """Return a peer key for a node that the chain does not name, such as a sponsor's.

    It differs between machines and data directories, even copied ones, so any number of them can run at once.
    """
    from hydra_node.p2p.identity import Identity

    return Identity.from_seed(client.derive_secret(f"local-peer-key/{platform.node()!a}/{str(folder.resolve())!a}"))


async def require_unused(guest: Host, peer_id: PeerId, known: Sequence[PeerAddress], own_run: bytes = b"") -> None:
    """Check that no other machine runs a node with this wallet's peer key, by trying to connect to one.

    Args:
        guest: A temporary peer with another key, which dials.
        peer_id: The wallet's peer ID.
        known: The addresses at which to try it.
        own_run: The random bytes that identify this machine's node, if that is running. An address may lead back to it.

    Raises:
        WalletInUseError: Another node answers with that key.
    """
    answered = await guest.node.incarnation_at(peer_id, known)
    if answered not in (None, own_run):
        host = guest.node.remote_host(peer_id)
        place = f"at {host}" if host else "behind a relay"
        is_hosted = guest.node.admission is not None  # where a wallet that has not joined gets no funds
        command = "volunteer start LINK --wallet NEW_NAME" if is_hosted else "wallet new NAME"
        raise WalletInUseError(
            f"this wallet already runs a node on another machine or in another data directory, {place}",
            expected="one trainer, validator or gateway for each wallet",
            remedy=f"stop that one first, or give this machine its own wallet: hydra-node {command}",
        )


async def watch(host: Host, start_guest: StartGuest) -> NoReturn:
    """Check every minute whether another machine uses the peer key of `host`, and raise WalletInUseError if one does.

    That happens when a laptop wakes up after a second machine has taken over. Only the node whose address record has
    been replaced notices, so one of the two goes on.
    """
    while True:
        await asyncio.sleep(WATCH_SECONDS)
        rival = await host.node.conflicting_addresses()
        if rival:
            async with start_guest() as guest:
                await require_unused(guest, host.peer_id, rival, host.node.transport.incarnation)
            # That node is gone. If its clock was ahead, its record would keep peers from finding this one.
            await host.node.publish_addresses()
