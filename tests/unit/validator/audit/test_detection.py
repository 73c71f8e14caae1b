"""Eight trainers learn digits while two of them cheat: the model is as good, and the cheats are soon out.

With HYDRA_CHEATS=all, it takes MNIST and every way of cheating; otherwise a small job and those who cheat as members.
The trainers and the follower are the real ones, in virtual time. A conviction restarts the swarm without the culprits.
"""

import os
import random
import secrets
from collections import Counter
from dataclasses import dataclass
from functools import cache
from typing import Any
from unittest import mock

import numpy as np
import pytest

from harness.single_process import accuracy
from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_validator.audit.follower import RefutedStep
from tests.support.data import mnist
from tests.support.training.cheats import ALL_ATTACKS
from tests.support.training.digits import digits_samples, labeled
from tests.support.training.programs import digits_program, mlp_program, spec_of
from tests.support.validator.following import follow, follower_of
from tests.support.validator.scripted_swarm import identities
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary

EVERYTHING = "HYDRA_CHEATS" in os.environ
MEMBERS = identities(8)
PEERS = tuple(str(member.peer_id) for member in MEMBERS)
CHEATS = {PEERS[0], PEERS[3]}  # the first one leads
LEFT_OUT = {"equivocate", "slow"}
"""Their contributions never count: they lose the pay, and no stake."""
KINDS = sorted(ALL_ATTACKS) if EVERYTHING else ["censor", "equivocate", "false-sum"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@cache
def task() -> tuple[Program, Samples, Samples]:
    """Return the program, its training samples and its test samples."""
    if EVERYTHING:
        data = labeled(*mnist())
        fields: dict[str, Any] = {"steps": 240, "global_batch": 256, "audit_rate": 0.1}
        program = mlp_program((28, 28), (32,), 10, scale=1 / 255, seed=3, shares="equal", **fields)
    else:
        data = digits_samples()
        program = digits_program(hidden=(128,), seed=3, shares="equal", steps=24, audit_rate=0.3)
    rest = len(data) * 4 // 5
    return program, data.take(np.arange(rest)), data.take(np.arange(rest, len(data)))


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a job went: the step at which each culprit was `caught`, and each peer's accepted `samples`."""

    accuracy: float
    caught: dict[str, int]
    samples: Counter[str]


@cache
def train(kind: str) -> Outcome:
    """Train the whole job, with the CHEATS playing `kind` unless it is empty."""
    program, data, test = task()
    state, caught, draws = TrainState.initial(program), dict[str, int](), random.Random(1)
    while state.step < program.spec.steps:
        keys = [key for key in MEMBERS if key.peer_id not in caught]
        cheats = {peer: VirtualTimeAdversary(kind) for peer in CHEATS if kind}
        with (
            VirtualSwarm(program, data, keys, cheats, state) as swarm,
            mock.patch.object(secrets, "SystemRandom") as rng,
        ):
            rng.return_value = draws
            steps = (swarm.next_step(PEERS[-1]) for _ in range(state.step, program.spec.steps))
            last = follow(follower_of(program, swarm.roster, state, data), steps, spec_of(program).audit_rate)[-1]
        if isinstance(last, RefutedStep):
            caught |= dict.fromkeys(last.culprits, state.step)
    return Outcome(accuracy(program, state.parameters, test), caught, Counter(state.sampler_state.credited))


@pytest.mark.parametrize("kind", KINDS)
def test_two_cheats_among_eight_spoil_nothing_and_are_caught(kind: str) -> None:
    clean, outcome = train(""), train(kind)
    print(f"{kind}: accuracy {outcome.accuracy:.3f} (clean {clean.accuracy:.3f}), caught at", *outcome.caught.values())
    assert not clean.caught and set(outcome.caught) <= CHEATS, "an honest trainer was named"
    assert outcome.accuracy >= clean.accuracy - 0.02
    if kind in LEFT_OUT:
        assert not any(outcome.samples[peer] for peer in CHEATS)
    elif kind == "censor":
        assert [peer for peer in PEERS if not outcome.samples[peer]] == [PEERS[1]]
    else:
        assert set(outcome.caught) == CHEATS
