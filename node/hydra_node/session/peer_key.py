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

from hydra_node.errors import HydraError

if TYPE_CHECKING:
    from hydra_node.chain.contracts.client import ChainClient
    from hydra_node.p2p.address import PeerAddress
    from hydra_node.p2p.host import Host
    from hydra_node.p2p.identity import Identity, PeerId

WATCH_SECONDS = 60.0

StartGuest = Callable[[], AbstractAsyncContextManager["Host"]]
"""The type of a function that returns a context manager which runs a temporary peer with a new key.

A node uses such a peer to look for another machine with its key, because no peer can connect to its own key.
"""


class WalletInUseError(HydraError):
    """Another machine already runs a trainer, validator or gateway for this wallet, under the same peer key."""


def wallet_identity(client: ChainClient) -> Identity:
    """Return the key with which a wallet's trainer, validator or gateway identifies itself to other peers.

    The contracts record this peer key for the wallet. It is derived from the wallet of `client`, so it is the same on
    every machine.
    """
    from hydra_node.p2p.identity import Identity

    return Identity.from_seed(client.derive_secret("peer-key"))


def local_identity(client: ChainClient, folder: Path) -> Identity:
    """Return the key with which a node identifies itself to other peers if its role registers no key on chain.

    A sponsor's node is an example. The key is derived from the wallet of `client`, the machine's name and the path of
    the data directory `folder`. Several nodes of one wallet can therefore run at once, even from copied directories.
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

    That happens when a laptop wakes up after a second machine has taken over its wallet. Each node publishes its
    addresses under the key, and the newer record replaces the older. Only the node whose record was replaced raises the
    error, so the other keeps running.

    Args:
        host: This machine's running peer.
        start_guest: Starts a temporary peer with another key, which tests whether the other machine answers.
    """
    while True:
        await asyncio.sleep(WATCH_SECONDS)
        rival = await host.node.conflicting_addresses()
        if rival:
            async with start_guest() as guest:
                await require_unused(guest, host.peer_id, rival, host.node.transport.incarnation)
            # That node is gone. If its clock was ahead, its record would keep peers from finding this one.
            await host.node.publish_addresses()
