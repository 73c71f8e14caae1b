"""Eight trainers learn digits while two of them cheat: nothing is lost by it, and the cheats are soon out.

`make test-cheats` takes MNIST and every way of cheating; else it is a small job and those who cheat as members.
Trainers and auditors are the real ones, in virtual time: who is caught in a round still takes part in the next.
"""

from __future__ import annotations

import gzip
import hashlib
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache

import numpy as np
import pytest
from sklearn.datasets import load_digits

from hydra_node.jobs.admission import Roster
from hydra_node.p2p.identity import PeerId
from hydra_node.testing.adversaries.gradients import ATTACKS
from hydra_node.training.config.deterrence import period_steps, rounds_until_caught
from hydra_node.training.config.model_config import MlpSpec
from hydra_node.training.config.presets import digits_spec
from hydra_node.training.config.spec import TrainingSpec, parameter_count
from hydra_node.training.data.samples import Samples, for_spec
from hydra_node.training.engine.evaluate import accuracy
from hydra_node.training.tasks.registry import load_task
from hydra_validator.audit.certified_log import CertifiedLog, Promise, assign_periods
from hydra_validator.audit.findings import Findings, find
from hydra_validator.audit.replay import Auditor
from hydra_validator.audit.rounds import work_of
from hydra_validator.audit.settlement import Terms, settle
from hydra_validator.audit.spool import Spool
from tests.support.paths import SHARED_DATA
from tests.support.validator.simulated_trainers import VirtualSwarm, VirtualTimeAdversary
from tests.support.validator.training_round import identities, wallet_of

MNIST = SHARED_DATA
EVERYTHING = "HYDRA_CHEATS" in os.environ
SWARM = b"swarm-of-job-7"
MEMBERS = sorted(identities(8), key=lambda member: str(member.peer_id))
PEERS = tuple(str(member.peer_id) for member in MEMBERS)
CHEATING = (PEERS[0], PEERS[3])  # the first one leads
ROSTER = Roster({PeerId(peer): wallet_of(peer) for peer in PEERS}, {})
TERMS = Terms(chain_id=1, job_id=7, rate_per_sample=10, audit_fee=0)
LEFT_OUT = {"equivocate", "slow"}
"""Their contributions never count: they lose the pay, and no stake."""
KINDS = sorted(ATTACKS) if EVERYTHING else ["censor", "equivocate", "false-sum"]

pytestmark = pytest.mark.timeout(1200)


@cache
def job() -> tuple[TrainingSpec, Samples, Samples]:
    """The spec, what is trained on, and what the model is tried on."""
    if EVERYTHING:
        images = gzip.decompress((MNIST / "mnist-t10k-images-idx3-ubyte.gz").read_bytes())
        labels = gzip.decompress((MNIST / "mnist-t10k-labels-idx1-ubyte.gz").read_bytes())
        features = np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28) / np.float32(255)
        targets = np.frombuffer(labels, np.uint8, offset=8)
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


@dataclass
class Court:
    """One auditor, round after round; `paid` and `banned` are what the chain would hold."""

    spec: TrainingSpec
    data: Samples
    spool: Spool
    paid: dict[str, int] = field(default_factory=dict)
    banned: dict[str, int] = field(default_factory=dict)
    promises: list[Promise] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.material = CertifiedLog(SWARM, PEERS, self.spec.steps, self.spool)
        self.auditor = Auditor(load_task(self.spec), self.data, self.spool.get)

    def unaudited(self) -> dict[str, int]:
        """The samples that everybody would be paid for if nothing were drawn."""
        blind = Auditor(load_task(self.spec.model_copy(update={"audit_rate": 0.0})), self.data, self.spool.get)
        work = work_of(find(blind, self.material, assign_periods(self.promises, 1)), ROSTER)
        return {entry.peer: entry.samples for entry in work}

    def settle(self, number: int, swarm: VirtualSwarm) -> Findings:
        """Judges what was posted of a round, and bans the cheats."""
        size = self.spec.round_steps
        for document, files in swarm.segments(number * size, (number + 1) * size - 1):
            contents = self.material.add(document)
            assert contents.faults == ()
            self.spool.add(files.results)
            self.spool.add(files.contributions)
            records = {entry.step: hashlib.sha256(entry.record).digest() for entry in document.entries}
            steps, seed = range(document.first, document.last + 1), hashlib.sha256(bytes([number])).digest()
            self.promises.append(Promise(document.peer, steps, seed, records))
        found = find(self.auditor, self.material, assign_periods(self.promises, period_steps(self.spec.audit_rate)))
        work = work_of(found, ROSTER)
        last = (number + 1) * size == self.spec.steps
        settlement = settle(
            TERMS, number, work, [], previous=self.paid, cap=10**12, banned=list(self.banned), last=last,
            covered=found.replay.steps,
        )  # fmt: skip
        self.paid = {reward.account: reward.cumulative for reward in settlement.tree.rewards}
        self.banned |= dict.fromkeys(settlement.cheats, number)
        return found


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
            court, unaudited = Court(spec, data, Spool(parameter_count(spec))), {}
            for number in range(spec.steps // spec.round_steps):
                known = {peer for peer in PEERS if wallet_of(peer) in court.banned}
                swarm.train((number + 1) * spec.round_steps)
                found = court.settle(number, swarm)
                unaudited = unaudited or court.unaudited()
                swarm.banned |= known
            parameters = swarm.trainers[PEERS[-1]].workload.training.parameters
            return Outcome(
                accuracy(load_task(spec), parameters, test), court.banned, court.paid, unaudited, found.left_out
            )

    return train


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
