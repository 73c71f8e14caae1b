"""Only peers with a valid binding of key and wallet are admitted."""

from typing import Any

import msgspec
import pytest

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import (
    Allocated,
    Certified,
    PeerBound,
    Released,
    Restarted,
    Seated,
    Staked,
    TrainerBanned,
    TrainerJoined,
    TrainerLeft,
    WithdrawRequested,
)
from hydra_node.chain.bindings.structs import Certificate, Launch
from hydra_node.chain.enums import Role
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.registration import (
    MAX_WASTED_OFFERS,
    JoinedTrainers,
    enrollment,
    sign_binding,
    verify_binding,
)
from hydra_node.protocol.jobs.seats import candidates
from hydra_node.trainer.agent import FORMATION_SECONDS
from tests.support.events import FakeHistory, make_event

CHAIN, REGISTRY = 1337, "0x" + "aB" * 20
ALICE, MALLORY = "0x" + "A1" * 20, "0x" + "E7" * 20


@pytest.fixture
def peer() -> Identity:
    return Identity.generate()


def bound(identity: Identity, wallet: str, signature: bytes | None = None) -> ContractEvent:
    signature = sign_binding(identity, CHAIN, REGISTRY, wallet) if signature is None else signature
    return make_event(PeerBound, wallet=wallet, peer_key=identity.public_key, signature=signature)


def joined(identity: Identity, wallet: str, job: int = 7) -> ContractEvent:
    return make_event(TrainerJoined, job_id=job, trainer=wallet, peer_key=identity.public_key)


def seated(*wallets: str, taken: bool = True) -> ContractEvent:
    return make_event(Seated, job_id=7, trainers=wallets, taken=[taken] * len(wallets))


def restarted(number: int, *expelled: str) -> ContractEvent:
    return make_event(Restarted, job_id=7, number=number, launch=Launch([], list(expelled), 0))


def read(*events: ContractEvent) -> JoinedTrainers:
    """Return the enrollment, on which a node that polled after every event agrees with one that has just started."""
    polled: Any = FakeHistory()
    for block, event in enumerate(events):
        polled.replace_from(block, [msgspec.structs.replace(event, block=block)], block)
        enrollment(polled, 7, CHAIN, REGISTRY)
    started: Any = FakeHistory(*polled.all())
    found = enrollment(started, 7, CHAIN, REGISTRY)
    assert found == enrollment(polled, 7, CHAIN, REGISTRY)
    return found


def test_a_bound_peer_that_joined_may_work_only_once_it_has_a_seat(peer: Identity) -> None:
    events = [bound(peer, ALICE), joined(peer, ALICE)]
    assert read(*events).waiting() == {peer.peer_id: ALICE}
    assert not read(*events).active() and not read(*events).liable()
    assert read(*events, seated(ALICE)).active() == {peer.peer_id: ALICE}


def test_peer_of_another_job_is_not_admitted(peer: Identity) -> None:
    assert not read(bound(peer, ALICE), joined(peer, ALICE, job=8), seated(ALICE)).wallets


def test_a_stolen_key_is_not_admitted(peer: Identity) -> None:
    stolen = sign_binding(peer, CHAIN, REGISTRY, ALICE)
    events = [bound(peer, MALLORY, stolen), joined(peer, MALLORY), seated(MALLORY)]
    assert not read(*events).wallets
    assert read(*events, bound(peer, ALICE), joined(peer, ALICE), seated(ALICE)).wallets == {peer.peer_id: ALICE}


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


@pytest.mark.parametrize("verdict", [restarted(1, ALICE), make_event(TrainerBanned, job_id=7, trainer=ALICE)])
def test_a_convicted_trainer_may_not_work_but_its_wallet_stays_known(peer: Identity, verdict: ContractEvent) -> None:
    found = read(bound(peer, ALICE), joined(peer, ALICE), seated(ALICE), verdict)
    assert found.wallets == {peer.peer_id: ALICE}
    assert not found.active()
    assert not found.liable()


def test_a_trainer_that_left_stays_liable(peer: Identity) -> None:
    left = make_event(TrainerLeft, job_id=7, trainer=ALICE, timestamp=1000)
    found = read(bound(peer, ALICE), joined(peer, ALICE), seated(ALICE), restarted(1), left)
    assert not found.active()
    assert found.liable() == {peer.peer_id}


def test_a_trainer_that_left_before_the_work_began_may_join_with_another_key(peer: Identity) -> None:
    events = [bound(peer, ALICE), joined(peer, ALICE), seated(ALICE), make_event(TrainerLeft, job_id=7, trainer=ALICE)]
    assert not read(*events).wallets
    other = Identity.generate()
    assert read(*events, bound(other, ALICE), joined(other, ALICE), seated(ALICE)).active() == {other.peer_id: ALICE}


def test_only_the_last_binding_before_the_join_counts(peer: Identity) -> None:
    right, wrong = bound(peer, ALICE), bound(peer, ALICE, bytes(64))
    assert not read(right, wrong, joined(peer, ALICE), right, seated(ALICE)).wallets
    assert read(wrong, right, joined(peer, ALICE), wrong, seated(ALICE)).liable() == {peer.peer_id}


def test_a_key_works_for_the_first_of_its_wallets_that_is_liable(peer: Identity) -> None:
    events = [bound(peer, ALICE), bound(peer, MALLORY), joined(peer, ALICE), joined(peer, MALLORY)]
    events.append(seated(ALICE, MALLORY))
    left = make_event(TrainerLeft, job_id=7, trainer=ALICE)
    assert read(*events, left).wallets == {peer.peer_id: MALLORY}
    assert read(*events, restarted(1), left).wallets == {peer.peer_id: ALICE}


def test_the_launch_during_which_a_trainer_was_seated_is_recorded(peer: Identity) -> None:
    assert read(bound(peer, ALICE), joined(peer, ALICE), restarted(2), seated(ALICE)).seated_in == {ALICE: 2}


def test_joining_again_draws_no_new_lot(peer: Identity) -> None:
    leaving = make_event(TrainerLeft, job_id=7, trainer=ALICE)
    assert read(bound(peer, ALICE), joined(peer, ALICE), leaving, joined(peer, ALICE)).first_joins[ALICE].block == 1


def test_a_replaced_trainer_stays_liable_and_only_its_steps_in_flight_count(peer: Identity) -> None:
    certified = make_event(Certified, job_id=7, certificate=Certificate(50, b"", b"", ""))
    events = [bound(peer, ALICE), joined(peer, ALICE), seated(ALICE), restarted(1), certified, seated()]
    found = read(*events)
    assert not found.active()
    assert found.wallets == found.waiting() == {peer.peer_id: ALICE}
    assert found.liable() == found.workers_of(70, lead_steps=20) == {peer.peer_id}
    assert not found.workers_of(71, lead_steps=20)
    assert read(*events, seated(ALICE)).workers_of(71, lead_steps=20) == {peer.peer_id}


def test_a_later_seat_cannot_take_over_the_key_and_so_the_blame_of_an_earlier_one(peer: Identity) -> None:
    events = [bound(peer, ALICE), bound(peer, MALLORY), joined(peer, ALICE), joined(peer, MALLORY), seated(MALLORY)]
    assert not read(*events).waiting()
    assert read(*events, seated(ALICE)).wallets == {peer.peer_id: MALLORY}


def test_an_applicant_may_return_to_a_running_job_but_not_turn_down_seats_for_ever(peer: Identity) -> None:
    dodge = [make_event(TrainerLeft, job_id=7, trainer=ALICE), seated(ALICE, taken=False), joined(peer, ALICE)]
    events = [bound(peer, ALICE), joined(peer, ALICE), restarted(1), *dodge * (MAX_WASTED_OFFERS - 1)]
    assert read(*events).waiting() and not read(*events).liable()
    assert not read(*events, *dodge).waiting()


def test_an_applicant_is_a_candidate_only_while_its_stake_is_free(peer: Identity) -> None:
    applied = read(bound(peer, ALICE), joined(peer, ALICE))
    history: Any = FakeHistory()
    for change, is_free in ((Staked, True), (Allocated, False), (Released, True), (WithdrawRequested, False)):
        history.emit(change, role=Role.TRAINER, operator=ALICE, amount=100)
        assert bool(candidates(history, applied, 100)) == is_free


@pytest.mark.parametrize(("seconds", "is_barred"), [(10, True), (int(FORMATION_SECONDS), False)])
def test_waiting_in_vain_for_the_first_launch_wastes_no_seat(peer: Identity, seconds: int, is_barred: bool) -> None:
    events = [bound(peer, ALICE)]
    for attempt in range(MAX_WASTED_OFFERS):
        began = 10_000 * attempt
        leaving = msgspec.structs.replace(make_event(TrainerLeft, job_id=7, trainer=ALICE), timestamp=began + seconds)
        events += [msgspec.structs.replace(joined(peer, ALICE), timestamp=began), seated(ALICE), leaving]
    assert read(*events).has_wasted_offers(ALICE) == is_barred
