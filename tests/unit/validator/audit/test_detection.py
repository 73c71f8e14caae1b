"""Eight trainers learn digits while two of them cheat: nothing is lost by it, and the cheats are soon out.

With HYDRA_CHEATS=all it takes MNIST and every way of cheating; else it is a small job and those who cheat as members.
Trainers and auditors are the real ones, in virtual time: who is caught in a round still takes part in the next.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any

import numpy as np
import pytest

from hydra_node.testing.adversaries.gradients import ATTACKS
from hydra_node.training.config.deterrence import rounds_until_caught
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.evaluate import accuracy
from hydra_node.training.engine.program import Program
from tests.support.data import mnist
from tests.support.training.digits import digits_samples, labeled
from tests.support.training.programs import digits_program, mlp_program, with_spec
from tests.support.validator.audit_rounds import Audits
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary
from tests.support.validator.training_round import Posted, identities, wallet_of

EVERYTHING = "HYDRA_CHEATS" in os.environ
SWARM = b"swarm-of-job-7"
MEMBERS = sorted(identities(8), key=lambda member: str(member.peer_id))
PEERS = tuple(str(member.peer_id) for member in MEMBERS)
CHEATING = (PEERS[0], PEERS[3])  # the first one leads
LEFT_OUT = {"equivocate", "slow"}
"""Their contributions never count: they lose the pay, and no stake."""
KINDS = sorted(ATTACKS) if EVERYTHING else ["censor", "equivocate", "false-sum"]

pytestmark = pytest.mark.timeout(1200)


@cache
def job() -> tuple[Program, Samples, Samples]:
    """The program, what is trained on, and what the model is tried on."""
    if EVERYTHING:
        data = labeled(*mnist())
        fields: dict[str, Any] = {"steps": 240, "global_batch": 256, "segment_steps": 12, "audit_rate": 0.1}
        program = mlp_program((28, 28), (32,), 10, scale=1 / 255, seed=3, shares="equal", **fields)
    else:
        data = digits_samples()
        program = digits_program(hidden=(128,), seed=3, shares="equal", steps=24, segment_steps=6, audit_rate=0.3)
    rest = len(data) * 4 // 5
    return program, data.take(np.arange(rest)), data.take(np.arange(rest, len(data)))


@dataclass(frozen=True, slots=True)
class Outcome:
    """How a job went. `caught` and `paid` are by wallet, the round and the pay; `unaudited` are the samples by peer
    that the first round would have paid for without an audit."""

    accuracy: float
    caught: dict[str, int]
    paid: dict[str, int]
    unaudited: dict[str, int]
    left_out: Mapping[str, Mapping[str, int]]


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Outcome]:
    """Trains a whole job, in which the CHEATS do what is asked; only once for each."""
    program, data, test = job()
    spec = program.spec

    @cache
    def train(kind: str) -> Outcome:
        cheats = {peer: VirtualTimeAdversary(kind) for peer in CHEATING} if kind else {}
        folder = tmp_path_factory.mktemp(kind or "honest")
        with VirtualSwarm(program, data, SWARM, MEMBERS, folder, cheats) as swarm:
            audits, caught = Audits(program, data, PEERS), dict[str, int]()
            blind = Audits(with_spec(program, audit_rate=0.0), data, PEERS)
            for number, first in enumerate(range(0, spec.steps, spec.segment_steps)):
                swarm.train(first + spec.segment_steps)
                for segment in swarm.segments(first, first + spec.segment_steps - 1):
                    for each in (audits,) if number else (audits, blind):
                        each.post(Posted(*segment))
                swarm.banned |= audits.facts.banned
                audits.settle()
                caught = dict.fromkeys(map(wallet_of, audits.facts.banned), number) | caught
            blind.settle()
            return Outcome(
                accuracy(program, swarm.trainers[PEERS[-1]].workload.training.parameters, test),
                caught,
                audits.document.rewards(),
                {peer: blind[peer].samples_paid for peer in PEERS},
                {peer: audits[peer].left_out for peer in PEERS if audits[peer].left_out},
            )

    return train


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_two_cheats_among_eight_spoil_nothing_and_are_caught_in_time(
    kind: str, trained: Callable[[str], Outcome]
) -> None:
    spec = job()[0].spec
    limit = rounds_until_caught(spec.audit_rate, false_per_round=spec.segment_steps)
    clean, outcome = trained(""), trained(kind)
    cheats = {wallet_of(peer) for peer in CHEATING}
    print(f"{kind}: accuracy {outcome.accuracy:.3f} (clean {clean.accuracy:.3f}), caught in round", end=" ")
    print(*(outcome.caught.get(cheat, "-") for cheat in sorted(cheats)), f"(at most {limit - 1})")
    assert clean.caught == {} and set(outcome.caught) <= cheats, "an honest trainer was accused"
    assert outcome.accuracy >= clean.accuracy - 0.02
    if kind in LEFT_OUT:
        assert not cheats & set(outcome.paid)
    elif kind == "censor":
        assert outcome.left_out == {PEERS[1]: {PEERS[0]: spec.steps}}, "everybody can see whom the leader left out"
    else:
        assert set(outcome.caught) == cheats and max(outcome.caught.values()) < limit
        assert len(set(outcome.unaudited.values())) == 1, "without audits they are paid like everybody"
