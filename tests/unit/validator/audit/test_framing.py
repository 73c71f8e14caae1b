"""No sequence of messages makes a production trainer sign something for which an audit slashes it."""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace as forge

from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol import events as ev
from hydra_node.collective.protocol import messages as msg
from hydra_node.collective.protocol.keys import IdentityKeys
from hydra_node.collective.protocol.record import EPOCH_VIEWS, View, ViewRecord
from hydra_node.collective.tensor import vectors
from hydra_node.training.journal.journal import JournalView
from tests.support.validator.audit_rounds import RATE, Audits
from tests.support.validator.hostile_view import LOCAL_BATCH, HostileView
from tests.support.validator.simulated_trainers import Trainer, VirtualSwarm
from tests.support.validator.training_round import SWARM, Posted, identities, program
from tests.unit.validator.audit.test_replay import ANN, DATA, trained


@pytest.fixture
def view(tmp_path: Path) -> Iterator[HostileView]:
    with HostileView(tmp_path) as made:
        yield made


def test_the_victim_is_paid_if_the_others_behave(view: HostileView) -> None:
    view.work(3)
    assert view.settle().pay(view.victim) == 3 * LOCAL_BATCH * RATE


@pytest.mark.parametrize("pretext", ["conflicting offers", "any other"])
def test_a_planted_snapshot_is_not_blamed_on_the_member_that_installed_it(view: HostileView, pretext: str) -> None:
    view.request_gradient()
    view.certify()
    if pretext == "conflicting offers":
        view.offer_conflicting_snapshots()
    view.announce()
    view.tick()
    if pretext == "any other":
        view.member.transfer.resync([view.leader], 1)
    view.falsify()
    view.serve_snapshot()
    view.work()
    assert view.victim not in view.settle().facts.banned


def test_a_gradient_of_a_planted_state_does_not_count_as_one_of_the_true_state(view: HostileView) -> None:
    view.certify(with_vote=False)
    true = view.position
    view.falsify()
    view.send(msg.Behind(height=2))
    view.serve_snapshot()
    view.position = true
    view.certify(with_vote=False)
    view.announce()  # the victim notices that it has diverged, and still computes a gradient
    view.request_gradient()
    view.serve_snapshot()
    view.certify()
    view.announce()
    assert view.victim not in view.settle().facts.banned


def test_a_member_that_returns_to_a_swarm_it_left_does_not_vote_twice(view: HostileView) -> None:
    start = view.position
    view.certify(note="first")
    view.lure_away()
    view.position = start
    view.certify(note="second")
    assert view.victim not in view.settle(with_rivals=True).facts.banned


def test_a_forged_proof_does_not_let_the_next_incarnation_vote_again(view: HostileView) -> None:
    start = view.position
    view.change_view(2, with_vote=False)
    twin, view.position = view.position, start
    view.change_view()
    view.announce()
    view.work()
    fork = view.position
    view.change_view(note="first")
    view.position = fork
    view.work()
    view.falsify()
    view.certify(with_vote=False)
    view.announce()  # the victim believes that it has diverged
    view.position = fork
    view.serve_snapshot(twin)
    view.change_view(2, note="second")
    assert view.victim not in view.settle(with_rivals=True).facts.banned


@pytest.mark.parametrize("seed", sorted({*range(int(os.environ.get("HYDRA_FRAMINGS", "12"))), 150}))
def test_random_attacks_slash_no_honest_member(view: HostileView, seed: int) -> None:
    rng, positions = random.Random(seed), [view.position]

    def fork() -> None:
        view.position = rng.choice(positions[-4:])

    moves = {
        view.request_gradient: 4,
        lambda: view.certify(with_vote=rng.random() < 0.7, note=rng.choice("ab")): 3,
        view.work: 2,
        view.announce: 3,
        view.serve_snapshot: 3,
        lambda: view.serve_snapshot(rng.choice(positions)): 1,
        lambda: view.change_view(view.member.context.incarnation + rng.randrange(2), note=rng.choice("ab")): 1,
        view.tick: 2,
        fork: 1,
        view.falsify: 1,
        view.offer_conflicting_snapshots: 1,
        lambda: view.send(msg.Behind(height=100)): 1,
        view.lure_away: 0.3,
    }
    for move in rng.choices(list(moves), list(moves.values()), k=30):
        move()
        positions += [view.position] * (view.position not in positions)
    assert view.victim not in view.settle(with_rivals=rng.random() < 0.5).facts.banned


class ShiftedShards(VirtualSwarm):
    """Its last member sends each owner the preceding shard, under a list of chunk digests with moved boundaries."""

    def _perform(self, peer: str, trainer: Trainer, action: ev.Action) -> None:
        signed = trainer.member.context.contribution
        if isinstance(action, ev.Send) and isinstance(shard := action.message, msg.Shard) and signed is not None:
            chunks, length = signed.commitment.chunks, vectors.chunk_length(shard.size)
            start, stop = shard.start - length, shard.start + len(shard.payload) - length
            if peer == max(self.trainers) and start >= 0 and stop + length < shard.size:
                moved = forge(signed.commitment, chunks=(b"", *chunks[:-2], chunks[-2] + chunks[-1]))
                action = ev.Send(action.to, forge(shard, commitment=moved, payload=signed.vector.part(start, stop)))
        super()._perform(peer, trainer, action)


def test_shard_owners_cannot_be_made_to_sum_other_values_than_were_signed(tmp_path: Path) -> None:
    job = program(hidden=(600,), steps=2)
    with ShiftedShards(job, DATA, SWARM, identities(4), tmp_path, {}) as swarm:
        swarm.train(2)
        audits = Audits(job, DATA, swarm.trainers)
        for document, files in swarm.segments(0, 1):
            audits.post(Posted(document, files))
    assert not audits.settle().penalties and audits.document.steps == 2


def test_a_founder_that_takes_over_twice_from_one_checkpoint_has_not_voted_twice() -> None:
    swarm = trained(4)
    for epoch in (1, 2):
        made = ViewRecord(
            swarm=SWARM, height=swarm.height, view=swarm.view, attempt=record.TAKEOVER_ATTEMPT, step=4,
            next=View(epoch * EPOCH_VIEWS, (ANN,), (1 + epoch,)), removed={}, previous_digest=swarm.head,
        )  # fmt: skip
        proof = certificate.sign_takeover(made, ANN, IdentityKeys(swarm.identities[0]))
        swarm.views.append(JournalView(made.next.number, record.encode(made), certificate.encode(proof)))
    assert not Audits.of(swarm).post_all(swarm, 0, 3).settle().penalties
