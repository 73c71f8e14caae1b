"""Filtering of on-chain peer announcements."""

import asyncio
from types import SimpleNamespace
from typing import cast
from unittest.mock import AsyncMock

import pytest

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import PeerAnnounced, PeerBound, Slashed, Staked, WithdrawRequested
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.protocol.jobs import peer_discovery
from hydra_node.protocol.jobs.peer_discovery import announced_peers
from hydra_node.protocol.jobs.registration import sign_binding
from tests.support.events import FakeHistory, fast_poller, make_event

CHAIN, REGISTRY = 7, "0x" + "ab" * 20
MINIMUM = 100
HOST = bytes(10) + b"\xff\xff" + bytes([192, 0, 2, 7])


def bound(wallet: str, identity: Identity, *, signer: Identity | None = None) -> ContractEvent:
    signature = sign_binding(signer or identity, CHAIN, REGISTRY, wallet)
    return make_event(PeerBound, wallet=wallet, peer_key=identity.public_key, signature=signature)


def announcement(wallet: str, host: bytes = HOST, port: int = 4001) -> ContractEvent:
    return make_event(PeerAnnounced, wallet=wallet, host=host, port=port)


def client_with(staked: list[str], *events: ContractEvent) -> ChainClient:
    deposits = [make_event(Staked, role=Role.TRAINER, operator=wallet, amount=MINIMUM) for wallet in staked]
    client = SimpleNamespace(
        history=FakeHistory(*deposits, *events),
        min_stakes=dict.fromkeys(Role, MINIMUM),
        training=SimpleNamespace(address=REGISTRY),
        deployment=SimpleNamespace(chain_id=CHAIN),
        poller=fast_poller(),
    )
    return cast(ChainClient, client)


def addresses(staked: list[str], *events: ContractEvent) -> list[str]:
    """Return the addresses discovered from these events, as HOST PORT."""
    return [f"{address.host} {address.port}" for address in announced_peers(client_with(staked, *events))]


def test_latest_announcement_wins() -> None:
    ada, bob = Identity.generate(), Identity.generate()
    events = [
        bound("ada", ada),
        bound("bob", bob),
        announcement("ada"),
        announcement("bob"),
        announcement("ada", bytes(15) + b"\x01", 4002),
    ]
    assert sorted(addresses(["ada", "bob"], *events)) == ["192.0.2.7 4001", "::1 4002"]
    assert addresses(["ada", "bob"], *events, announcement("ada", port=0)) == ["192.0.2.7 4001"]


def test_less_than_the_minimum_stake_does_not_count() -> None:
    events = [bound("ada", Identity.generate()), announcement("ada")]
    one_wei = {"role": Role.TRAINER, "operator": "ada", "amount": 1}
    assert addresses([], *events, make_event(Staked, **one_wei)) == []
    for kind in (WithdrawRequested, Slashed):
        assert addresses(["ada"], *events, make_event(kind, **one_wei)) == []
        assert addresses(["ada"], *events, make_event(kind, **one_wei), make_event(Staked, **one_wei))


def test_announcement_requires_stake_and_valid_binding() -> None:
    ada = Identity.generate()
    assert addresses([], bound("ada", ada), announcement("ada")) == []
    assert addresses(["ada"], announcement("ada")) == []
    assert addresses(["ada"], bound("ada", ada, signer=Identity.generate()), announcement("ada")) == []


async def test_a_node_with_contacts_follows_a_peer_to_its_new_address(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its contacts may all be gone, or be cut off like itself from the peers that have restarted on other ports."""
    monkeypatch.setattr(peer_discovery, "REDIAL_SECONDS", 0.01)
    client = client_with(["ada"], bound("ada", Identity.generate()), announcement("ada"))
    entries = asyncio.Queue[list[PeerAddress]]()
    dht = SimpleNamespace(contacts=["stale"], wait_first_attempt=AsyncMock())
    node = SimpleNamespace(dht=dht, peer_id="own", host="192.0.2.8", set_extra_bootstrap=entries.put_nowait)
    async with asyncio.timeout(10), peer_discovery.discover_peers(cast(PeerNode, node), client):
        assert (await entries.get())[0].port == 4001
        cast(FakeHistory, client.history).emit(PeerAnnounced, wallet="ada", host=HOST, port=4002)
        while (await entries.get())[0].port != 4002:
            pass
