"""Events that cost only gas must not add to the work of a node's later polls and requests.

Work is counted in executed lines of Python and in verified signatures, so the machine's load does not matter.
"""

import sys
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from hydra_node.campaigns.contributing.admission import find_admission
from hydra_node.chain.bindings import events
from hydra_node.chain.contracts.projection import projection_of, validator_weights
from hydra_node.chain.enums import Role
from hydra_node.p2p.identity import Identity, verify
from hydra_node.protocol.jobs import peer_discovery, registration
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.seats import candidates, free_stake
from tests.support.events import FakeHistory

CHAIN, REGISTRY = 1337, "0x" + "11" * 20
JOB, CAMPAIGN, STAKE = 1, 2, 100
ANN, EVE = Identity.generate(), Identity.generate()


@pytest.fixture
def client() -> Any:
    """A node's view of a campaign, and of a job in which Ann trains and Eve is on the committee."""
    history = FakeHistory()
    for wallet, key, role in (("ann", ANN, Role.TRAINER), ("eve", EVE, Role.VALIDATOR)):
        signature = registration.sign_binding(key, CHAIN, REGISTRY, wallet)
        history.emit(events.Staked, role=role, operator=wallet, amount=STAKE)
        history.emit(events.PeerBound, wallet=wallet, peer_key=key.public_key, signature=signature)
        history.emit(events.PeerAnnounced, wallet=wallet, host=bytes(16), port=1)
    history.emit(events.WeightChanged, operator="eve", weight=STAKE)
    history.emit(events.DrawRequested, job_id=JOB)
    history.emit(events.Accepted, job_id=JOB, validator="eve", draw=1)
    history.emit(events.TrainerJoined, job_id=JOB, trainer="ann", peer_key=ANN.public_key)
    history.emit(events.Seated, job_id=JOB, trainers=["ann"], taken=[True])
    terms = SimpleNamespace(max_total_items=900, max_items=90, max_submissions=9, invited_only=False, price=1)
    history.emit(events.JobUpdated, job_id=CAMPAIGN, job=SimpleNamespace(reward=10**6, validator_fee=0))
    history.emit(events.CampaignOpened, job_id=CAMPAIGN, terms=terms)
    return SimpleNamespace(
        history=history,
        deployment=SimpleNamespace(chain_id=CHAIN),
        training=SimpleNamespace(address=REGISTRY),
        min_stakes=dict.fromkeys(Role, STAKE),
    )


def poll(client: Any) -> None:
    """Ask what validators, trainers, gateways and dashboards ask again and again."""
    history = client.history
    assert registration.enrollment_of(client, JOB).active() == {ANN.peer_id: "ann"}
    assert ANN.peer_id in [address.peer_id for address in peer_discovery.announced_peers(client)]
    assert validator_weights(history).keys() == {"eve"}
    assert find_admission(history, CAMPAIGN, "ann").room == 90
    assert len(history.find(events.TrainerJoined, trainer="ann")) == 1
    candidates(history, registration.enrollment_of(client, JOB), STAKE)
    free_stake(history, "eve")
    registration.committee_peers(client, JOB)
    peer_discovery.validator_peers(client)
    certified_head_of(history, JOB)
    projection_of(history)


def lines_of_poll(client: Any) -> int:
    lines = 0

    def trace(frame: Any, event: str, _: object) -> Any:
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith("hydra_node.") else None

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        poll(client)
    finally:
        sys.settrace(previous)
    return lines


def bind_wrongly(history: FakeHistory, number: int) -> None:
    history.emit(events.PeerBound, wallet="eve", peer_key=EVE.public_key, signature=number.to_bytes(64))


def join_and_leave(history: FakeHistory, number: int) -> None:
    for wallet in ("eve", f"sybil {number}"):
        history.emit(events.TrainerJoined, job_id=JOB, trainer=wallet, peer_key=EVE.public_key)
        history.emit(events.TrainerLeft, job_id=JOB, trainer=wallet)


def announce_with_dust(history: FakeHistory, number: int) -> None:
    for wallet in ("eve", f"sybil {number}"):
        history.emit(events.Staked, role=Role.TRAINER, operator=wallet, amount=1)
        history.emit(events.PeerAnnounced, wallet=wallet, host=number.to_bytes(16), port=1)


def change_weight(history: FakeHistory, number: int) -> None:
    history.emit(events.WeightChanged, operator="eve", weight=STAKE + number)


def invite_and_revoke(history: FakeHistory, number: int) -> None:
    for key in ("ann", f"sybil {number}"):
        history.emit(events.Invited, job_id=CAMPAIGN, invitation=key, max_items=50)
    history.emit(events.InvitationRevoked, job_id=CAMPAIGN, invitation="ann")


@pytest.mark.parametrize("act", [bind_wrongly, join_and_leave, announce_with_dust, change_weight, invite_and_revoke])
def test_a_flood_does_not_slow_later_polls(client: Any, act: Callable[[FakeHistory, int], None]) -> None:
    def lines_after(flood: range) -> int:
        for number in flood:
            act(client.history, number)
        poll(client)
        act(client.history, flood.stop)  # which would defeat a cache that lasts only until the next event
        return lines_of_poll(client)

    early = lines_after(range(10))
    late = lines_after(range(20, 1020))
    assert late - early < 100  # a walk through the flood takes at least 1,000


@pytest.mark.smoke("I4")
def test_wrong_bindings_and_repeated_joins_cost_one_verification(client: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    poll(client)
    counted = Mock(wraps=verify)
    monkeypatch.setattr(registration, "verify", counted)
    for number in range(4200):
        bind_wrongly(client.history, number)
    for _ in range(100):
        client.history.emit(events.TrainerJoined, job_id=JOB, trainer="eve", peer_key=EVE.public_key)
        poll(client)
        client.history.emit(events.TrainerLeft, job_id=JOB, trainer="eve")
    assert counted.call_count == 1
