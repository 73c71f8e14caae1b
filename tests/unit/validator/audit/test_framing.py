"""No sequence of messages makes a production trainer sign something for which an audit slashes it."""

import os
import random
from collections.abc import Iterator

import pytest
from msgspec.structs import replace as forge

from hydra_node.allreduce.core import events as ev
from hydra_node.allreduce.core import messages as msg
from hydra_node.allreduce.tensor import vectors
from hydra_node.compute.engine.model import FlatModel
from hydra_node.runner.replay import replay
from tests.support.validator.hostile_view import HostileView
from tests.support.validator.scripted_swarm import DATA, identities, program
from tests.support.validator.simulated_trainers import Trainer, VirtualSwarm


@pytest.fixture
def view() -> Iterator[HostileView]:
    with HostileView() as made:
        yield made


def is_framed(view: HostileView) -> bool:
    return any(verdict.culprits for verdict in view.accuse_everything())


def test_the_victim_works_if_the_others_behave(view: HostileView) -> None:
    view.work(3)
    assert [verdict.culprits for verdict in view.accuse_everything()] == [{}, {}, {}]


@pytest.mark.parametrize("pretext", ["conflicting offers", "any other"])
def test_a_planted_snapshot_is_not_blamed_on_the_member_that_installed_it(view: HostileView, pretext: str) -> None:
    view.request_gradient()
    view.certify()
    if pretext == "conflicting offers":
        view.offer_conflicting_snapshots()
    view.announce()
    view.tick()
    if pretext == "any other":
        view.member.replica.transfer.resync([view.leader], 1)
    view.falsify()
    view.serve_snapshot()
    view.work()
    assert not is_framed(view)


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
    assert not is_framed(view)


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
    assert not is_framed(view)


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


def test_shard_owners_cannot_be_made_to_sum_other_values_than_were_signed() -> None:
    job = program(hidden=(600,), steps=2)
    with ShiftedShards(job, DATA, identities(4), {}) as swarm:
        steps = [swarm.next_step(min(swarm.trainers)) for _ in range(2)]
    assert not any(replay(FlatModel.of(job), DATA, step.before, step.signed).culprits for step in steps)
