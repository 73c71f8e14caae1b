"""The trainers' shares of a job over time."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from hydra_node.chain.bindings.base import ContractEvent
from hydra_node.chain.bindings.events import PeerBound, Seated, TrainerJoined
from hydra_node.dashboard.timeline import SegmentSummary, spans_of, timeline
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.registration import sign_binding
from tests.support.events import make_event
from tests.unit.dashboard.test_pages import ADA, BOB, REGISTRY, snapshot


def joined(wallet: str, identity: Identity) -> list[ContractEvent]:
    signature = sign_binding(identity, 1337, REGISTRY, wallet)
    return [
        make_event(PeerBound, wallet=wallet, peer_key=identity.public_key, signature=signature),
        make_event(TrainerJoined, job_id=1, trainer=wallet, peer_key=identity.public_key),
        make_event(Seated, job_id=1, trainers=[wallet], taken=[True]),
    ]


def plot(events: list[ContractEvent], steps: list[dict[str, int]], inner_steps: int = 1) -> dict[str, Any]:
    records = [
        SimpleNamespace(step=step, members=[*samples], contributors=[*samples], samples=[*samples.values()])
        for step, samples in enumerate(steps)
    ]
    in_order = [replace(event, block=block) for block, event in enumerate(events, start=2)]
    return timeline(snapshot(*in_order), 1, [SegmentSummary(len(steps), [], spans_of(records))], inner_steps)


def test_a_crashed_trainer_leaves_its_share_to_the_others() -> None:
    ada, bob = Identity.generate(), Identity.generate()
    impostor = make_event(TrainerJoined, job_id=1, trainer="0x" + "c" * 40, peer_key=ada.public_key)
    steps = [{ada.peer_id: 3, bob.peer_id: 1}, {bob.peer_id: 4}]
    found = plot([impostor, *joined(ADA, ada), *joined(BOB, bob)], steps, inner_steps=5)
    assert found["edges"] == [0, 5, 10]
    assert found["bands"] == [{"name": "ada", "shares": [0.75, 0]}, {"name": "0xbbbb…bbbb", "shares": [0.25, 1]}]
    assert [(mark["step"], mark["kind"]) for mark in found["marks"]] == [(5, "left"), (10, "progress")]
    assert found["marks"][0]["text"] == "ada left"


def test_many_trainers_and_steps_make_a_small_plot() -> None:
    trainers = {f"0x{number:040x}": Identity.generate() for number in range(20)}
    events = [event for wallet, identity in trainers.items() for event in joined(wallet, identity)]
    bands = plot(events, [{each.peer_id: 1 for each in trainers.values()}] * 1000)["bands"]
    assert len(bands) == 8
    assert bands[-1] == {"name": "13 more", "shares": [0.65] * 10}
