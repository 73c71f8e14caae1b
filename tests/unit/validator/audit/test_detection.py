"""Eight trainers learn digits while two of them cheat: nothing is lost by it, and the cheats are soon out.

With HYDRA_CHEATS=all it takes MNIST and every way of cheating; else it is a small job and those who cheat as members.
Trainers and auditors are the real ones, in virtual time: who is caught in a round still takes part in the next.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cache

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.testing.adversaries.gradients import ATTACKS
from hydra_node.training.config.deterrence import rounds_until_caught
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.evaluate import accuracy
from hydra_node.training.tasks.registry import load_task
from tests.support.data import mnist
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
def job() -> tuple[TrainingSpec, Samples, Samples]:
    """The spec, what is trained on, and what the model is tried on."""
    if EVERYTHING:
        images, targets = mnist()
        features = images / np.float32(255)
        spec = digits_spec("mnist", seed=3, steps=240, global_batch=256, round_steps=12, audit_rate=0.1)
        changes = {"shape": (28, 28), "model": MlpSpec(family="mlp", hidden=(32,)), "shares": "equal"}
    else:
        digits = load_digits()
        features, targets = digits.images / np.float32(16), digits.target
        spec = digits_spec("digits", seed=3, steps=24, round_steps=6, audit_rate=0.3)
        changes = {"model": MlpSpec(family="mlp", hidden=(128,)), "shares": "equal"}
    spec = spec.model_copy(update=changes)
    data, rest = for_spec(spec, features, targets), len(targets) * 4 // 5
    return spec, data.take(np.arange(rest)), data.take(np.arange(rest, len(targets)))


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
    spec, data, test = job()

    @cache
    def train(kind: str) -> Outcome:
        cheats = {peer: VirtualTimeAdversary(kind) for peer in CHEATING} if kind else {}
        folder = tmp_path_factory.mktemp(kind or "honest")
        with VirtualSwarm(spec, data, SWARM, MEMBERS, folder, cheats) as swarm:
            audits, caught = Audits(spec, data, PEERS), dict[str, int]()
            blind = Audits(spec.model_copy(update={"audit_rate": 0.0}), data, PEERS)
            for number, first in enumerate(range(0, spec.steps, spec.round_steps)):
                swarm.train(first + spec.round_steps)
                for segment in swarm.segments(first, first + spec.round_steps - 1):
                    for each in (audits,) if number else (audits, blind):
                        each.post(Posted(*segment))
                swarm.banned |= audits.facts.banned
                audits.settle()
                caught = dict.fromkeys(map(wallet_of, audits.facts.banned), number) | caught
            blind.settle()
            return Outcome(
                accuracy(load_task(spec), swarm.trainers[PEERS[-1]].workload.training.parameters, test),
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
    spec, _, _ = job()
    limit = rounds_until_caught(spec.audit_rate, false_per_round=spec.round_steps)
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
