"""What a validator checks in every step, whether or not it replays it."""

import copy
from collections.abc import Callable
from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

from hydra_node.allreduce.core import record
from hydra_node.allreduce.tensor import vectors
from hydra_node.compute.data.sampler_state import MAX_LISTED, SamplerState
from hydra_node.protocol.jobs.segments import InvalidStepError
from hydra_node.runner.replay import Offense
from hydra_validator.audit.follower import EMPTY_STEPS, RefutedStep
from tests.support.training.positions import trained_positions
from tests.support.validator.following import follow, follower_of
from tests.support.validator.scripted_swarm import (
    ANN,
    BEN,
    DATA,
    EVE,
    MEMBERS,
    PEERS,
    Step,
    Swarm,
    program,
    three_trainers,
)


@pytest.mark.parametrize("rate", [0.0, 1.0])
def test_a_follower_reaches_the_trainers_state_across_views(rate: float) -> None:
    swarm = three_trainers(steps=6)
    steps = swarm.train(2)
    swarm.change_view([BEN, ANN])
    steps += swarm.train(4)
    follower = follower_of(swarm.program, swarm.roster)
    outcomes = follow(follower, steps, rate)
    assert follower.state.digest() == swarm.state.digest() and follower.views == swarm.views
    assert outcomes == [step.signed for step in steps]


def test_claiming_more_samples_is_caught_without_a_draw() -> None:
    swarm = three_trainers()
    step = swarm.step({EVE: lambda claim: replace(claim, samples=5)})
    outcomes = follow(follower_of(swarm.program, swarm.roster), [step], rate=0.0)
    assert outcomes == [RefutedStep(step.signed, {EVE: Offense.SAMPLES})]


def from_a_false_state(swarm: Swarm) -> Step:
    swarm.state.parameters += np.float32(1)
    return swarm.step()


def with_another_result(swarm: Swarm) -> Step:
    """A majority votes for an update that no owner has signed, and for which nobody could be slashed."""
    step, result = swarm.step(), np.ones(swarm.model.size, np.float32)
    forged = structs.replace(step.record, result_digest=vectors.vector_digest(result))
    return replace(step, entry=structs.replace(swarm.voted(forged), result=vectors.raw(result)))


def with_a_short_result(swarm: Swarm) -> Step:
    step = swarm.step()
    return replace(step, entry=structs.replace(step.entry, result=step.entry.result[:-1]))


def voted_by_a_minority(swarm: Swarm) -> Step:
    step = swarm.step(batches={EVE: 12})
    return replace(step, entry=structs.replace(swarm.voted(step.record, [EVE]), result=step.entry.result))


def after_a_minority_evicted_the_others(swarm: Swarm) -> Step:
    swarm.change_view([EVE])
    step = swarm.step()
    return replace(step, views=[swarm.voted(step.views[0].record, [EVE])])


def without_its_view(swarm: Swarm) -> Step:
    swarm.change_view([BEN, EVE])
    return replace(swarm.step(), views=[])


FLAWS: dict[str, Callable[[Swarm], Step]] = {
    "a false state": from_a_false_state,
    "an unsigned update": with_another_result,
    "a short result": with_a_short_result,
    "too few votes": voted_by_a_minority,
    "a view with too few votes": after_a_minority_evicted_the_others,
    "a missing view": without_its_view,
    "a gap": lambda swarm: swarm.train(2)[-1],
    "another branch": lambda swarm: swarm.step(previous_digest=bytes(32)),
    "a long sum": lambda swarm: swarm.step(false_sums=[EVE], sum_factor=8),
    "a sum that is not a number": lambda swarm: swarm.step(false_sums=[EVE], sum_factor=float("nan")),
    "another codec": lambda swarm: swarm.step(codec="int4"),
    "chosen weights": lambda swarm: swarm.step(clip_factors=(0.0, 0.0, 1.0)),
    "an unsigned contribution": lambda swarm: swarm.step(contribution_signatures=(bytes(64),) * 3),
}


@pytest.mark.parametrize("rate", [0.0, 1.0])
@pytest.mark.parametrize("flaw", FLAWS)
def test_a_flawed_step_is_refused_and_the_true_one_still_passes(flaw: str, rate: float) -> None:
    swarm = three_trainers()
    follower = follower_of(swarm.program, swarm.roster)
    follow(follower, swarm.train(1), rate)
    with pytest.raises(InvalidStepError):
        follow(follower, [FLAWS[flaw](swarm.fork())], rate)
    follow(follower, swarm.train(1), rate)
    assert follower.state.digest() == swarm.state.digest()


def test_only_the_roster_begins_a_launch() -> None:
    roster = three_trainers().roster
    for swarm in (Swarm(program(), DATA, MEMBERS[2:]), Swarm(program(), DATA, MEMBERS, swarm=b"another launch")):
        with pytest.raises(InvalidStepError, match="not those of this launch"):
            follow(follower_of(program(), roster), swarm.train(1))


def test_a_signature_without_stake_behind_it_is_refused() -> None:
    swarm = three_trainers()
    for step in (swarm.fork().step(owners=(ANN,)), swarm.fork().step(omitted=[EVE])):  # as contributor, and as owner
        with pytest.raises(InvalidStepError, match="without stake"):
            follower_of(swarm.program, swarm.roster).check(step.views, step.entry, {ANN, BEN}, lambda *_: None)


def test_a_swarm_cannot_use_up_a_job_with_empty_steps() -> None:
    swarm = three_trainers(steps=100)
    follower = follower_of(swarm.program, swarm.roster)
    with pytest.raises(InvalidStepError, match="more than half"):
        follow(follower, (swarm.step(omitted=PEERS) for _ in range(100)))
    assert follower.state.step == 2 * EMPTY_STEPS


def test_a_follower_begins_within_a_launch_only_after_the_certified_step() -> None:
    swarm = three_trainers()
    swarm.train(2)
    rival, certified = swarm.fork().step(omitted=[ANN]), swarm.step()
    follower = follower_of(swarm.program, swarm.roster, copy.deepcopy(swarm.state))
    with pytest.raises(InvalidStepError, match="another step"):
        follower.locate(swarm.views, rival.entry, record.digest(certified.record))
    follower.locate(swarm.views, certified.entry, record.digest(certified.record))
    follow(follower, swarm.train(2))
    assert follower.state.digest() == swarm.state.digest()


def test_fragmented_plans_do_not_grow_the_state() -> None:
    state = SamplerState()
    for _ in range(5):
        fragments = tuple((start, start + 1) for start in range(state.cursor + 1, state.cursor + 1024, 2))
        state = state.after({"leader": fragments}, (), 1024)
    assert len(state.retries) == len(state.skipped) == MAX_LISTED and not trained_positions(state)


def test_a_leader_cannot_let_more_trainers_work_than_the_job_has_seats() -> None:
    swarm = three_trainers(seats=2, min_trainers=2)
    with pytest.raises(InvalidStepError, match="seats"):
        follow(follower_of(swarm.program, swarm.roster), [swarm.step()], rate=0.0)
