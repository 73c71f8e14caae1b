"""A replay names exactly those who signed something false."""

import copy
import math
import subprocess
import sys
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from hydra_node.allreduce.tensor import vectors
from hydra_node.compute.data.samples import InvalidSamplesError, LazySamples
from hydra_node.compute.optim import optimizers
from hydra_node.protocol.jobs.segments import InvalidStepError
from hydra_node.runner.replay import Offense, replay
from tests.support.paths import ROOT
from tests.support.validator.scripted_swarm import ANN, BEN, DATA, EVE, PEERS, Claim, Lie, negated, three_trainers

CODECS = ["fp32", "int8", "int4"]


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize(
    "plan",
    [{}, {"omitted": [BEN]}, {"omitted": PEERS}, {"batches": {ANN: 11, BEN: 0, EVE: 1}}, {"clip_factors": (0.0,) * 3}],
    ids=["all", "one left out", "all left out", "one without samples", "no weight"],
)
def test_a_true_step_names_nobody_and_yields_its_result(codec: str, plan: dict[str, Any]) -> None:
    swarm = three_trainers(codec=codec)
    step = swarm.step(**plan)
    digest = step.before.digest()
    verdict = replay(swarm.model, DATA, step.before, step.signed)
    assert not verdict.culprits and verdict.result is not None
    assert vectors.raw(verdict.result) == step.entry.result and step.before.digest() == digest


LIES: dict[str, tuple[Lie, Offense]] = {
    "the opposite gradient": (negated, Offense.GRADIENT),
    "zeros": (lambda claim: replace(claim, vector=0 * claim.vector), Offense.GRADIENT),
    "NaN": (lambda claim: replace(claim, vector=np.nan * claim.vector, norm=1.0), Offense.GRADIENT),
    "more samples": (lambda claim: replace(claim, samples=1000), Offense.SAMPLES),
    "no samples": (lambda claim: replace(claim, samples=0), Offense.SAMPLES),
    "a norm that clips it to nothing": (lambda claim: replace(claim, norm=1e9), Offense.NORM),
    "a norm that clips the others": (lambda claim: replace(claim, norm=0.0), Offense.NORM),
    "a lower loss": (lambda claim: replace(claim, attachment=bytes(4) + claim.attachment[4:]), Offense.EXECUTION),
    "no attachment": (lambda claim: replace(claim, attachment=b""), Offense.EXECUTION),
}


@pytest.mark.parametrize("name", LIES)
def test_a_lie_names_only_its_signer(name: str) -> None:
    lie, offense = LIES[name]
    swarm = three_trainers()
    assert swarm.culprits(swarm.step({EVE: lie})) == {EVE: offense}


def test_a_copy_of_all_that_another_trainer_sent_is_false() -> None:
    swarm, seen = three_trainers(), list[Claim]()
    rival = swarm.fork()

    def overhear(claim: Claim) -> Claim:
        seen.append(claim)
        return claim

    original = swarm.step({ANN: overhear}, batches={ANN: 12})
    copied = rival.step({EVE: lambda _: seen[0]}, batches={EVE: 12})
    assert copied.record.result_digest == original.record.result_digest
    assert (swarm.culprits(original), rival.culprits(copied)) == ({}, {EVE: Offense.EXECUTION})


@pytest.mark.parametrize("codec", CODECS)
@pytest.mark.parametrize("owners", [[ANN], [EVE], [BEN, EVE]], ids=["first", "last", "two"])
def test_a_false_sum_names_its_owner(codec: str, owners: list[str]) -> None:
    swarm = three_trainers(codec=codec)
    assert swarm.culprits(swarm.step(false_sums=owners)) == dict.fromkeys(owners, Offense.SUM)


def test_sums_are_judged_only_if_all_inputs_are_true() -> None:
    """Honest owners have summed the false input, so that every shard differs from the true result."""
    swarm = three_trainers()
    assert swarm.culprits(swarm.step({EVE: negated}, false_sums=[BEN])) == {EVE: Offense.GRADIENT}


def test_a_contribution_without_samples_cannot_carry_an_update() -> None:
    swarm, batches = three_trainers(), {ANN: 6, BEN: 6, EVE: 0}
    true = swarm.fork().step(batches=batches)
    step = swarm.step({EVE: lambda claim: replace(claim, vector=claim.vector + 1)}, batches=batches)
    assert not swarm.culprits(step) and step.entry.result == true.entry.result


@pytest.mark.parametrize(("last_bits", "culprits"), [(0, {}), (1, {EVE: Offense.NORM})])
def test_the_limit_on_a_signed_norm_is_the_same_on_every_machine(last_bits: int, culprits: dict[str, Offense]) -> None:
    """Otherwise a trainer could aim at the limit, and have the committee slashed by a jury that rounds differently."""

    def at_the_limit(claim: Claim) -> Claim:
        limit = vectors.NORM_SLACK * optimizers.norm(claim.vector)  # the only norm that has the same bits everywhere
        return replace(claim, norm=limit + last_bits * math.ulp(limit))

    swarm = three_trainers()
    assert swarm.culprits(swarm.step({EVE: at_the_limit})) == culprits


def test_a_step_is_replayed_only_on_the_state_that_was_signed() -> None:
    swarm = three_trainers(optimizer={"name": "adamw", "lr": 0.01})
    first, second = swarm.train(2)
    other_weights, other_moments = copy.deepcopy(second.before), copy.deepcopy(second.before)
    other_weights.parameters[0] += 1
    next(iter(other_moments.optimizer.slots.values()))[0] += 1
    other_cursor = replace(second.before, sampler_state=first.before.sampler_state)
    for state in (first.before, swarm.state, other_weights, other_moments, other_cursor):
        with pytest.raises(InvalidStepError, match="another state"):
            replay(swarm.model, DATA, state, second.signed)


@pytest.mark.parametrize("error", [MemoryError, OSError, RuntimeError])
def test_an_error_of_this_machine_is_no_verdict(error: type[Exception]) -> None:
    swarm = three_trainers()
    step = swarm.step()
    with pytest.raises(error):
        replay(swarm.model, LazySamples(len(DATA), Mock(side_effect=error)), step.before, step.signed)


def test_a_sponsors_invalid_sample_convicts_nobody() -> None:
    swarm = three_trainers()
    step, invalid = swarm.step(), LazySamples(len(DATA), Mock(side_effect=InvalidSamplesError("out of range")))
    with pytest.raises(InvalidStepError, match="cannot be read"):
        replay(swarm.model, invalid, step.before, step.signed)


@pytest.mark.slow
def test_an_audit_does_not_import_transformers() -> None:
    script = """
import sys
import hydra_validator.cli, hydra_validator.validator, hydra_validator.audit.judge
from tests.support.validator.scripted_swarm import three_trainers
swarm = three_trainers()
assert not swarm.culprits(swarm.step())
assert "transformers" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], cwd=ROOT, check=True, timeout=300)
