"""Whose word on chain leads a newcomer to a peer."""

from types import SimpleNamespace
from typing import Any, cast

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.jobs.admission import sign_binding
from hydra_node.jobs.rendezvous import announced
from hydra_node.p2p.identity import Identity

CHAIN, REGISTRY = 7, "0x" + "ab" * 20
PLACE = bytes(10) + b"\xff\xff" + bytes([192, 0, 2, 7])


def bound(wallet: str, identity: Identity, *, signer: Identity | None = None) -> tuple[str, dict[str, Any]]:
    signature = sign_binding(signer or identity, CHAIN, REGISTRY, wallet)
    return "PeerBound", {"wallet": wallet, "peerKey": identity.public_key, "signature": signature}


def said(wallet: str, host: bytes = PLACE, port: int = 4001) -> tuple[str, dict[str, Any]]:
    return "PeerAnnounced", {"wallet": wallet, "host": host, "port": port}


def places(staked: list[str], *events: tuple[str, dict[str, Any]]) -> list[str]:
    """What a newcomer reads from these events, as HOST PORT."""
    client = SimpleNamespace(
        history=SimpleNamespace(
            refresh=lambda: None,
            find=lambda wanted: [SimpleNamespace(args=args) for name, args in events if name == wanted],
        ),
        stakes=SimpleNamespace(operators=lambda role: staked if role == Role.TRAINER else []),
        deployment=SimpleNamespace(chain_id=CHAIN, address=lambda name: REGISTRY),
    )
    return [f"{address.host} {address.port}" for address in announced(cast(ChainClient, client))]


def test_the_newest_word_of_a_wallet_counts() -> None:
    ada, bob = Identity.generate(), Identity.generate()
    events = [bound("ada", ada), bound("bob", bob), said("ada"), said("bob"), said("ada", bytes(15) + b"\x01", 4002)]
    assert sorted(places(["ada", "bob"], *events)) == ["192.0.2.7 4001", "::1 4002"]
    assert places(["ada", "bob"], *events, said("ada", port=0)) == ["192.0.2.7 4001"]


def test_nobody_is_led_to_a_wallet_without_a_stake_or_without_its_peers_consent() -> None:
    ada = Identity.generate()
    assert places([], bound("ada", ada), said("ada")) == []
    assert places(["ada"], said("ada")) == []
    assert places(["ada"], bound("ada", ada, signer=Identity.generate()), said("ada")) == []
