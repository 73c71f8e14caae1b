"""Only peers with a valid binding of key and wallet are admitted."""

from types import SimpleNamespace

import pytest

from hydra_node.chain.bindings.events import (
    PeerBound,
    ResultProposed,
    RoundSettled,
    TrainerBanned,
    TrainerJoined,
    TrainerLeft,
    ViewRecorded,
)
from hydra_node.chain.events.base import Event
from hydra_node.jobs.admission import Roster, roster, sign_binding, verify_binding
from hydra_node.p2p.identity import Identity
from tests.support.events import make_event

CHAIN, REGISTRY = 1337, "0x" + "aB" * 20
ALICE, MALLORY = "0x" + "A1" * 20, "0x" + "E7" * 20


@pytest.fixture
def peer() -> Identity:
    return Identity.generate()


def bound(identity: Identity, wallet: str, signature: bytes | None = None) -> Event:
    signature = sign_binding(identity, CHAIN, REGISTRY, wallet) if signature is None else signature
    return make_event(PeerBound, wallet=wallet, peer_key=identity.public_key, signature=signature)


def joined(identity: Identity, wallet: str, job: int = 7) -> Event:
    return make_event(TrainerJoined, job_id=job, trainer=wallet, peer_key=identity.public_key)


def read(*events: Event) -> Roster:
    return roster(events, 7, CHAIN, REGISTRY)


def test_a_bound_peer_that_joined_is_a_trainer(peer: Identity) -> None:
    assert read(bound(peer, ALICE), joined(peer, ALICE)) == Roster({peer.peer_id: ALICE}, {})


def test_peer_of_another_job_is_not_admitted(peer: Identity) -> None:
    assert not read(bound(peer, ALICE), joined(peer, ALICE, job=8)).trainers


def test_a_stolen_key_is_not_admitted(peer: Identity) -> None:
    stolen = sign_binding(peer, CHAIN, REGISTRY, ALICE)
    events = [bound(peer, MALLORY, stolen), joined(peer, MALLORY)]
    assert not read(*events).trainers
    assert read(*events, bound(peer, ALICE), joined(peer, ALICE)).trainers == {peer.peer_id: ALICE}


def test_banned_trainer_is_removed(peer: Identity) -> None:
    ban = make_event(TrainerBanned, job_id=7, trainer=ALICE, slashed=1)
    assert read(bound(peer, ALICE), joined(peer, ALICE), ban) == Roster({}, {peer.peer_id: ALICE})


@pytest.mark.parametrize(
    ("chain", "registry", "wallet"),
    [(1, REGISTRY, ALICE), (CHAIN, "0x" + "cd" * 20, ALICE), (CHAIN, REGISTRY, MALLORY)],
)
def test_binding_is_scoped_to_chain_registry_and_wallet(peer: Identity, chain: int, registry: str, wallet: str) -> None:
    signature = sign_binding(peer, CHAIN, REGISTRY, ALICE)
    assert verify_binding(peer.public_key, signature, CHAIN, REGISTRY.lower(), ALICE.lower())
    assert not verify_binding(peer.public_key, signature, chain, registry, wallet)


def test_malformed_keys_and_signatures_are_rejected(peer: Identity) -> None:
    assert not verify_binding(b"short", bytes(64), CHAIN, REGISTRY, ALICE)
    assert not verify_binding(peer.public_key, b"", CHAIN, REGISTRY, ALICE)


def test_leaving_accusations_and_ejection_end_work_but_keep_the_wallet_known(peer: Identity) -> None:
    start, mine = (bound(peer, ALICE), joined(peer, ALICE)), {peer.peer_id: ALICE}
    left, anchored = make_event(TrainerLeft, job_id=7, trainer=ALICE), make_event(ViewRecorded, job_id=7)
    accused = make_event(ResultProposed, job_id=7, result=SimpleNamespace(penalties=[int(ALICE, 16)]))
    for found in (read(*start, anchored, left), read(*start, accused)):
        assert found.trainers == mine and not found.active()
    assert not read(*start).active([ALICE.lower()]) and not read(*start, left).trainers
    assert (
        read(*start, left, *start).active()
        == read(*start, accused, make_event(RoundSettled, job_id=7)).active()
        == mine
    )
