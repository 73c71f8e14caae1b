"""A member moves the head once a quorum has signed, whatever the others do."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.bindings.events import Seated
from hydra_node.chain.bindings.structs import Certificate, Seating, TrainingTerms
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_validator.audit import moves
from hydra_validator.audit.certifier import TrainerView
from hydra_validator.audit.seating import SeatAllocator
from tests.support.events import FakeHistory
from tests.support.validator.members import certifier_of

MEMBERS = "abcd"


async def test_a_refusal_teaches_the_proposer_and_a_silent_member_delays_no_quorum(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    silent = set[str]()

    async def request(peer: str, _protocol: str, body: bytes, **_: Any) -> Message:
        if peer in silent:
            await asyncio.Event().wait()
        return await movers[peer]._answer(PeerId("a"), Message(body))

    def member(name: str, online: str) -> Any:
        resources = MagicMock(terms=TrainingTerms(10, 1000, 8, 1, seats=64))
        resources.services.host.node.request = request
        watch = resources.services.watch
        watch.configure_mock(call=AsyncMock(), turn_seconds=0)
        watch.client.configure_mock(address=name, sign_message=lambda _: name.encode())
        watch.find.return_value = [
            MagicMock(validator=each, weight=1, committee=MagicMock(quorum=3)) for each in MEMBERS
        ]
        certifier = certifier_of(now=-1000, terms=resources.terms)
        certifier.on_trainers(TrainerView({"x": 0, "y": 0}, frozenset(online)), now=-1000)
        return moves.MoveProposer(resources, certifier, SeatAllocator(certifier.timing, 0))

    monkeypatch.setattr(moves, "committee_peers", lambda *_: {name: name for name in MEMBERS})
    monkeypatch.setattr(moves, "move_digest", lambda *arguments: repr(arguments[2:]))
    monkeypatch.setattr(moves, "signer_of", lambda _, signature: signature.decode())
    movers = {name: member(name, "x" if name in "ab" else "xy") for name in MEMBERS}
    send = movers["a"]._watch.call
    await movers["a"].propose_if_due()
    send.assert_not_called()

    silent.add("b")  # its signature for the first roster must not count for the second
    await movers["a"].propose_if_due()
    *_, launch, signatures = send.call_args.args
    assert (launch.roster, signatures) == (["x", "y"], [b"a", b"c", b"d"])


@pytest.mark.parametrize(("online", "expected"), [("bcd", {0, 1, 2, 3}), ("c", {0, 1})])
def test_seatings_rotate_the_payer_among_those_online_and_postpone_no_certificate(
    monkeypatch: pytest.MonkeyPatch, online: str, expected: set[int]
) -> None:
    monkeypatch.setattr(moves, "committee_peers", lambda *_: {each: each for each in MEMBERS})
    resources, certifier = MagicMock(), certifier_of()
    resources.sources.statuses = dict.fromkeys(online)
    resources.services.watch.configure_mock(turn_seconds=1, client=MagicMock(address="a"))
    resources.services.watch.find.return_value = [MagicMock(validator=each) for each in MEMBERS]
    mover = moves.MoveProposer(resources, certifier, SeatAllocator(certifier.timing, 0))
    mover._next.due_at = {Certificate: 5, Seating: 5}
    history: Any = FakeHistory()
    waits = set()
    for number in range(len(MEMBERS)):
        history.emit(Seated, job_id=7, link=bytes([number]))
        mover.on_head(certified_head_of(history, 7))
        waits.add(mover._turn_seconds(certifier.head))
    assert waits == expected
    assert mover._next.due_at == {Certificate: 5}
