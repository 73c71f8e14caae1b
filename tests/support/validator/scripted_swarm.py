"""A swarm whose keys are all in one hand, so that a test decides what each member signs. It uses no network."""

import copy
import hashlib
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import numpy as np
from msgspec import structs

from examples.demo.adversaries.gradients import Adversary
from harness.identities import seeded_identity
from hydra_node.allreduce.core import commit_proof, record
from hydra_node.allreduce.core.commit_proof import IdentityKeys
from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.policy import Roster
from hydra_node.allreduce.core.record import MembershipView, Ranges, Record, StepRecord, ViewRecord
from hydra_node.allreduce.reduction import sum_messages
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import CODECS, hash_slice, quantize, rounding_key
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.contribution import attachment, contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.spec import TrainingSpec
from hydra_node.p2p.identity import Identity
from hydra_node.protocol.jobs.segments import SignedStep, check_signed
from hydra_node.runner.replay import Offense, replay
from tests.support.training.digits import digits_spec, labeled
from tests.support.training.programs import mlp_program

SWARM = b"swarm-of-job-7"
FIELDS = {
    "optimizer": {"name": "sgd", "lr": 0.1},
    "global_batch": 12,
    "steps": 8,
    "seed": 5,
    "audit_rate": 1.0,
    "shares": "equal",
}
THREE_SHARDS = (300,)
"""The hidden layer of a `program` whose vectors have three chunks, so that each of three members owns one."""


def spec(**changes: Any) -> TrainingSpec:
    """Return the spec of `program()`, for tests that compute nothing."""
    return digits_spec(**{"parameters": 53, **FIELDS, **changes})


def program(hidden: tuple[int, ...] = THREE_SHARDS, **changes: Any) -> Program:
    """Return a small classifier of `samples`. `changes` apply to its spec."""
    return mlp_program((6,), hidden, 3, micro_batch=4, **FIELDS | changes)


def samples(count: int = 90) -> Samples:
    rng = np.random.default_rng(1)
    labels = rng.integers(0, 3, count)
    return labeled(rng.normal(size=(count, 6)) + labels[:, None], labels)


def identities(count: int) -> list[Identity]:
    """Return the same keys in every run, in the order of their peer IDs."""
    keys = [seeded_identity(hashlib.sha256(bytes([index])).digest()) for index in range(count)]
    return sorted(keys, key=lambda key: str(key.peer_id))


def wallet_of(peer: str) -> str:
    return "0x" + hashlib.sha256(peer.encode()).hexdigest()[:40]


@dataclass(frozen=True)
class Claim:
    """What a contributor signs. Without a `norm`, it signs the one that a trainer would measure."""

    vector: Vector
    samples: int
    attachment: bytes
    norm: float | None = None

    def signed_norm(self) -> float:
        return math.sqrt(sum(hash_slice(self.vector, len(self.vector)).norms)) if self.norm is None else self.norm


Lie = Callable[[Claim], Claim]


def negated(claim: Claim) -> Claim:
    return replace(claim, vector=-claim.vector)


@dataclass(frozen=True)
class Step:
    """A committed step, with the views that were committed since the last one and the state before it."""

    views: Sequence[Entry]
    entry: Entry
    before: TrainState

    @property
    def record(self) -> StepRecord:
        assert isinstance(self.entry.record, StepRecord)
        return self.entry.record

    @property
    def signed(self) -> SignedStep:
        return SignedStep.of(self.record, vectors.from_bytes(self.entry.result))


class Swarm:
    """Trains a program step by step.

    Args:
        job: The program.
        data: Its training split.
        keys: The members that take part. They must be a majority of the roster.
        swarm: The swarm's ID.
        roster: The peers of the first view; by default, those of `keys`.
        state: Where to begin; by default, at the initial weights.
        model: Computes the gradients.

    Attributes:
        cheats: The devnet adversary that computes a member's contributions, if any.
        views: All views so far.
    """

    def __init__(
        self,
        job: Program,
        data: SampleSource,
        keys: Sequence[Identity],
        *,
        swarm: bytes = SWARM,
        roster: Collection[str] = (),
        state: TrainState | None = None,
        model: FlatModel | None = None,
    ) -> None:
        self.program, self.data, self.swarm = job, data, swarm
        self.keys = {str(key.peer_id): IdentityKeys(key) for key in keys}
        self.peers = tuple(self.keys)
        self.model = model or FlatModel.of(job)
        self.state = state or TrainState.initial(job)
        self.roster = Roster(tuple(roster or self.peers), self.state.step)
        self.cheats: dict[str, Adversary] = {}
        first = self.roster.members.index(self.peers[0])
        members = (*self.roster.members[first:], *self.roster.members[:first])
        self._view = MembershipView(1, members, (1,) * len(members))
        self._last: Record = record.genesis(swarm, members, self._view.incarnations, 0, self.state.step)
        self.views = [self.voted(self._last)]
        self._views_shown = 0

    def fork(self) -> Self:
        """Return a swarm that continues independently from here."""
        rival = copy.copy(self)
        rival.state, rival.views = copy.deepcopy(self.state), list(self.views)
        return rival

    def train(self, steps: int) -> list[Step]:
        return [self.step() for _ in range(steps)]

    def step(
        self,
        lies: Mapping[str, Lie] | None = None,
        *,
        batches: Mapping[str, int] | None = None,
        omitted: Collection[str] = (),
        false_sums: Collection[str] = (),
        sum_factor: float = 0.5,
        **changes: Any,
    ) -> Step:
        """Commit and apply the next step.

        Args:
            lies: How members change their contribution before they sign it.
            batches: Each member's number of samples; by default, equal ones.
            omitted: Members that are assigned samples, but whose contributions are left out.
            false_sums: Owners that multiply the sum of their shard by `sum_factor`.
            changes: Fields of the record that the leader sets before the owners sum and sign.
        """
        job, before = self.program.spec, copy.deepcopy(self.state)
        present = tuple(peer for peer in self.keys if peer in self._view.members)
        ranges = before.sampler_state.plan(batches or dict.fromkeys(present, job.global_batch // len(present)))
        claims = {peer: self._claim(peer, ranges[peer]) for peer in ranges if peer not in omitted}
        for peer, lie in (lies or {}).items():
            claims[peer] = lie(claims[peer])
        proposal = structs.replace(self._propose(ranges, claims, present), **changes)

        result = np.empty(proposal.size, vectors.DTYPE)
        weights = vectors.weights(proposal.samples, proposal.clip_factors)
        vectors.sum_into(result, [claim.vector for claim in claims.values()], weights)
        result = quantize(result, CODECS[job.codec], rounding_key(before.step))
        for owner in false_sums:
            result[slice(*proposal.shards[owner])] *= np.float32(sum_factor)
        messages = sum_messages(proposal, hash_slice(result, len(result)).digests)
        signatures = tuple(self.keys[owner].sign(message) for owner, message in messages.items())
        self._last = structs.replace(proposal, result_digest=vectors.vector_digest(result), sum_signatures=signatures)

        self.state.apply(result, before.sampler_state.after(ranges, tuple(claims), job.global_batch))
        for cheat in self.cheats.values():
            cheat.learn(result)
        new_views, self._views_shown = self.views[self._views_shown :], len(self.views)
        return Step(new_views, structs.replace(self.voted(self._last), result=vectors.raw(result)), before)

    def change_view(self, members: Sequence[str]) -> None:
        following = MembershipView(self._view.number + 1, tuple(members), (1,) * len(members))
        self._last = ViewRecord(**self._position(), next=following, removed={})
        self.views.append(self.voted(self._last))
        self._view = following

    def voted(self, made: Record, voters: Collection[str] = ()) -> Entry:
        """Return a record with the votes of `voters`, by default of all members whose keys the swarm holds."""
        digest = record.digest(made)
        ballot = commit_proof.ballot(made.swarm, made.view, made.height, 0, digest)
        votes = {peer: self.keys[peer].sign(ballot) for peer in voters or self._view.members if peer in self.keys}
        return Entry(made, commit_proof.CommitProof(digest, made.height, made.view, 0, votes))

    def culprits(self, step: Step) -> dict[str, Offense]:
        """Check and replay a step as a validator does, on another model than the one that computed it."""
        check_signed(step.signed, {self.swarm}, self.peers, self.model.size)
        return replay(FlatModel.of(self.program), self.data, step.before, step.signed).culprits

    def _claim(self, peer: str, ranges: Ranges) -> Claim:
        job, step = self.program.spec, self.state.step
        batch = self.data.draw(Sampler(job.seed, len(self.data)), ranges)
        self.model.load(self.state.parameters)
        cheat = self.cheats.get(peer)
        computed = cheat.contribution(self.model, batch, step) if cheat else contribution(self.model, batch)
        vector = quantize(computed.vector, CODECS[job.codec], rounding_key(step, ranges))
        return Claim(vector, len(batch), attachment(computed, self.swarm, step, peer))

    def _propose(self, ranges: dict[str, Ranges], claims: Mapping[str, Claim], owners: tuple[str, ...]) -> StepRecord:
        counts = tuple(claim.samples for claim in claims.values())
        norms = tuple(claim.signed_norm() for claim in claims.values())
        return StepRecord(
            **self._position(),
            members=self._view.members,
            incarnations=self._view.incarnations,
            ranges=ranges,
            size=self.model.size,
            contributors=tuple(claims),
            samples=counts,
            norms=norms,
            clip_factors=vectors.clip_factors(norms, counts, self.program.spec.clip, self.program.spec.max_grad_norm),
            contribution_digests=tuple(vectors.vector_digest(claim.vector) for claim in claims.values()),
            contribution_signatures=tuple(self._sign(peer, ranges[peer], claim) for peer, claim in claims.items()),
            attachments=tuple(claim.attachment for claim in claims.values()),
            rejected={},
            owners=owners,
            state_digest=self.state.digest(),
            codec=self.program.spec.codec,
        )

    def _sign(self, peer: str, ranges: Ranges, claim: Claim) -> bytes:
        work = (ranges, claim.samples, vectors.vector_digest(claim.vector), self.state.digest())
        message = record.commitment_message(
            self.swarm, self.state.step, peer, 1, *work, norm=claim.signed_norm(), attachment=claim.attachment
        )
        return self.keys[peer].sign(message)

    def _position(self) -> dict[str, Any]:
        return {
            "swarm": self.swarm,
            "height": self._last.height + 1,
            "view": self._view.number,
            "attempt": 0,
            "step": self.state.step,
            "previous_digest": record.digest(self._last),
        }


DATA = samples()
MEMBERS = identities(3)
ANN, BEN, EVE = PEERS = tuple(str(member.peer_id) for member in MEMBERS)


def three_trainers(**changes: Any) -> Swarm:
    """Return the swarm of ANN, BEN and EVE for `program(**changes)`."""
    return Swarm(program(**changes), DATA, MEMBERS)
