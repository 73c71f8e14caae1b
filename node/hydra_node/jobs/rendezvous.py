"""The chain as the place where peers meet that know nobody: those with a stake may say there where they are dialled.

What is written to a chain stays there, so a peer is announced only if its owner asks for it.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import AsyncIterator
from ipaddress import IPv6Address, ip_address

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.jobs.admission import bound_peers
from hydra_node.jobs.registration import bind_peer
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dualstack import is_one_host
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import TaskOwner

log = logging.getLogger(__name__)

AT_ONCE = 16
"""How many announced peers are tried together."""
LONELY_SECONDS = 5.0
CONNECTED_SECONDS = 600.0


def announce(client: ChainClient, identity: Identity, address: PeerAddress) -> bool:
    """Say on chain where this wallet's peer can be dialled; whether it was not said yet. Blocks; raises HydraError."""
    bind_peer(client, identity)
    host = _packed(address.host)
    client.history.refresh()
    said = client.history.find("PeerAnnounced", wallet=client.address)
    if said and (said[-1].args["host"], said[-1].args["port"]) == (host, address.port):
        return False
    client.training.announce_peer(host, address.port)
    return True


def announced(client: ChainClient) -> list[PeerAddress]:
    """Where the peers of wallets with a stake can be dialled, by their own word. Blocks; raises HydraError."""
    history, deployment = client.history, client.deployment
    history.refresh()
    newest = {event.args["wallet"]: event.args for event in history.find("PeerAnnounced")}
    if not newest:
        return []
    staked = {wallet for role in Role for wallet in client.stakes.operators(role)}
    bindings = [event for event in history.find("PeerBound") if event.args["wallet"] in staked & newest.keys()]
    bound = bound_peers(bindings, deployment.chain_id, deployment.address("TrainingRegistry"))
    return [
        PeerAddress(_unpacked(newest[wallet]["host"]), newest[wallet]["port"], peer)
        for wallet, peer in bound.items()
        if newest[wallet]["port"]
    ]


@contextlib.asynccontextmanager
async def meeting(node: PeerNode, client: ChainClient) -> AsyncIterator[None]:
    """Meanwhile the node gets to know announced peers: at once if nobody else answers it, then now and then.

    Now and then, because two networks that know nothing of each other still have the chain in common.
    """
    tasks = TaskOwner()
    tasks.start(_meet(node, client))
    try:
        yield
    finally:
        await tasks.close()


async def _meet(node: PeerNode, client: ChainClient) -> None:
    told = ""
    while True:
        await node.dht.tried()
        news = ""
        try:
            found = [address for address in await asyncio.to_thread(announced, client) if _in_reach(node, address)]
        except HydraError as error:
            news = f"the chain does not say where other peers are: {error}"
        else:
            # drawn, so that whoever fills the list with its own does not hide the others for long
            node.enter(random.sample(found, min(AT_ONCE, len(found))))
            if not found and not node.dht.contacts:
                news = "no other peer is known, and none is announced on chain: this one waits for the first"
        if news and news != told:
            log.warning("%s", news)
            told = news
        await asyncio.sleep(CONNECTED_SECONDS if node.dht.contacts else LONELY_SECONDS)


def _in_reach(node: PeerNode, address: PeerAddress) -> bool:
    """Whether an address can mean another peer: loopback does among the nodes of one machine only."""
    same_reach = ip_address(address.host).is_loopback == ip_address(node.host).is_loopback
    return address.peer_id != node.peer_id and is_one_host(address.host) and same_reach


def _packed(host: str) -> bytes:
    """An IP literal as the chain has it: 16 bytes, IPv4 in ::ffff:0:0/96."""
    address = ip_address(host)
    return address.packed if isinstance(address, IPv6Address) else bytes(10) + b"\xff\xff" + address.packed


def _unpacked(host: bytes) -> str:
    address = IPv6Address(host)
    return str(address.ipv4_mapped or address)
