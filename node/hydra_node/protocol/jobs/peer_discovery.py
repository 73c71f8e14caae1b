"""Find peers through the chain: staked nodes publish their IP addresses there, and new nodes connect to them.

A published address stays public forever, so trainers must opt in. Validators publish theirs by default, because
nobody's pay may depend on the DHT.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import AsyncIterator, Iterable
from ipaddress import IPv6Address, ip_address

from hydra_node.chain.bindings.events import PeerAnnounced
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.poller import Urgency
from hydra_node.chain.contracts.projection import last_weight_changes, running_jobs, staked_wallets
from hydra_node.chain.enums import Role
from hydra_node.errors import HydraError
from hydra_node.p2p.address import PeerAddress, is_unicast_ip
from hydra_node.p2p.identity import Identity, PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import TaskOwner
from hydra_node.protocol.jobs.registration import bind_peer, bound_peers

log = logging.getLogger(__name__)

MAX_BOOTSTRAP_PEERS = 16
REDIAL_SECONDS = 5.0
_NEWS_SECONDS = 1.0  # for which redialing waits for a poll


def announce(client: ChainClient, identity: Identity, address: PeerAddress) -> bool:
    """Publish this node's IP address and port on chain, unless they are unchanged. Return whether they were published.

    The call blocks, and the record is permanent.
    """
    bind_peer(client, identity)
    host = _pack_ip(address.host)
    client.history.refresh()
    previous = client.history.latest(PeerAnnounced, wallet=client.address)
    if previous and (previous.host, previous.port) == (host, address.port):
        return False
    client.training.announce_peer(host, address.port)
    return True


def announced_peers(client: ChainClient) -> list[PeerAddress]:
    """Return the network addresses that staked trainers and validators have published on chain. Blocking."""
    client.history.refresh()
    return _staked_peers(client)


def _staked_peers(client: ChainClient) -> list[PeerAddress]:
    # If any stake counted, gas alone would buy any number of entries.
    trainers = staked_wallets(client.history, Role.TRAINER, client.min_stakes[Role.TRAINER])
    validators = staked_wallets(client.history, Role.VALIDATOR, client.min_stakes[Role.VALIDATOR])
    return _addresses(client, trainers | validators)


def validator_peers(client: ChainClient) -> list[PeerAddress]:
    """Return the published network addresses of the validators that may vote on a running job, from local events."""
    return _addresses(client, _possible_voters(client))


def validator_ids(client: ChainClient) -> frozenset[PeerId]:
    """Return the peer IDs of the validators that may vote on a running job, with or without a published address."""
    return frozenset(bound_peers(client, _possible_voters(client)).values())


def _possible_voters(client: ChainClient) -> set[str]:
    """Return the wallets that had weight since the oldest running job opened."""
    history = client.history
    since = min((opened.block for opened in running_jobs(history).values()), default=math.inf)
    changes = last_weight_changes(history)
    return {wallet for wallet, last in changes.items() if last.weight or last.block >= since}


def _addresses(client: ChainClient, wallets: Iterable[str]) -> list[PeerAddress]:
    latest = (client.history.latest(PeerAnnounced, wallet=wallet) for wallet in sorted(wallets))
    announced = {event.wallet: event for event in latest if event and event.port}
    return [
        PeerAddress(_unpack_ip(announced[wallet].host), announced[wallet].port, peer)
        for wallet, peer in bound_peers(client, announced).items()
    ]


@contextlib.asynccontextmanager
async def discover_peers(node: PeerNode, client: ChainClient) -> AsyncIterator[None]:
    """Connect a node to peers whose addresses are published on chain, in the background while the context is active.

    Having contacts is no reason to stop: they may be gone, or cut off from peers that have restarted at other
    addresses. The node also stays connected to the validators, so that they obtain its work even if an attacker with
    many identities hides its records in the DHT.
    """
    async with TaskOwner() as tasks:
        tasks.start(_discover(node, client))
        tasks.start(_stay_connected(node, client))
        yield


async def _discover(node: PeerNode, client: ChainClient) -> None:
    last_warning = ""
    updates = client.poller.subscribe()
    while True:
        await node.dht.wait_first_attempt()
        isolated = not (node.dht.contacts or node.peers)  # peers behind NAT are not contacts
        warning = ""
        try:
            await updates.next(Urgency.IDLE)
            announced = await asyncio.to_thread(_staked_peers, client)
        except HydraError as error:
            warning = f"failed to read peer announcements from the chain: {error}"
        else:
            found = [address for address in announced if _is_dialable(node, address)]
            # Sample randomly, so that flooding the list with Sybils cannot eclipse honest peers for long.
            node.set_extra_bootstrap(random.sample(found, min(MAX_BOOTSTRAP_PEERS, len(found))))
            if not found and isolated:
                warning = "no peers are known or announced on chain; waiting for the first one"
        if warning and warning != last_warning:
            log.warning("%s", warning)
            last_warning = warning
        await asyncio.sleep(REDIAL_SECONDS)


async def _stay_connected(node: PeerNode, client: ChainClient) -> None:
    dialing: set[PeerAddress] = set()

    async def dial(address: PeerAddress) -> None:
        try:
            await node.connect(address)
        except HydraError as error:
            log.debug("failed to connect to a validator: %s", error)
        dialing.remove(address)

    updates = client.poller.subscribe()
    async with asyncio.TaskGroup() as group:
        while True:
            try:
                await updates.next(Urgency.IDLE, tick=_NEWS_SECONDS)
                for address in await asyncio.to_thread(validator_peers, client):
                    if address not in dialing and _is_dialable(node, address):
                        dialing.add(address)
                        group.create_task(dial(address))
                # Data or evidence that a voter cannot fetch in time costs a bond, so no voter counts as a stranger.
                node.partners = await asyncio.to_thread(validator_ids, client)
            except HydraError as error:
                log.debug("failed to read the validators' addresses: %s", error)
            await asyncio.sleep(REDIAL_SECONDS)


def _is_dialable(node: PeerNode, address: PeerAddress) -> bool:
    """Return whether an address can belong to another peer. Loopback nodes pair only with loopback addresses."""
    same_scope = ip_address(address.host).is_loopback == ip_address(node.host).is_loopback
    has_route = same_scope or node.admission is not None  # a host relays to all of its members
    return address.peer_id != node.peer_id and is_unicast_ip(address.host) and has_route


def _pack_ip(host: str) -> bytes:
    """Encode an IP address in the on-chain format: 16 bytes, with IPv4 mapped into ::ffff:0:0/96."""
    address = ip_address(host)
    return address.packed if isinstance(address, IPv6Address) else bytes(10) + b"\xff\xff" + address.packed


def _unpack_ip(host: bytes) -> str:
    address = IPv6Address(host)
    return str(address.ipv4_mapped or address)
