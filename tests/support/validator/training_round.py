"""In-process training of a small job that produces signed journals for audit tests."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec
import numpy as np

from hydra_node.collective.allreduce import sum_messages
from hydra_node.collective.protocol import certificate, record
from hydra_node.collective.protocol.certificate import Certificate
from hydra_node.collective.protocol.keys import IdentityKeys
from hydra_node.collective.protocol.record import EPOCH_VIEWS, TAKEOVER_ATTEMPT, Record, StepRecord, View, ViewRecord
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.packing import quantize, rounding_key
from hydra_node.collective.tensor.piece import measure
from hydra_node.p2p.identity import Identity
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_node.testing.adversaries.gradients import Adversary
from hydra_node.training.config.spec import TrainingSpec, vector_format
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel
from hydra_node.training.engine.diloco import contribution, local_batch
from hydra_node.training.engine.program import Program
from hydra_node.training.engine.state import TrainState
from hydra_node.training.journal.journal import JournalEntry, JournalView, SegmentDocument, to_segment_entry
from tests.support.training.digits import digits_spec, labeled
from tests.support.training.programs import mlp_program

SWARM = b"swarm-of-job-7"
Vector = vectors.Vector
Spoil = Callable[[int, str, Vector], Vector]
FIELDS = {
    "optimizer": {"name": "sgd", "lr": 0.1},
    "global_batch": 12,
    "steps": 8,
    "seed": 5,
    "segment_steps": 4,
    "audit_rate": 1.0,
}


def spec(**changes: Any) -> TrainingSpec:
    """Return the spec of `program()`, for tests that compute nothing."""
    return digits_spec(**{"parameters": 53, **FIELDS, **changes})


def program(hidden: tuple[int, ...] = (5,), **changes: Any) -> Program:
    """Return a small classifier of `samples`. `changes` apply to its spec."""
    return mlp_program((6,), hidden, 3, micro_batch=4, **FIELDS | changes)


def samples(count: int = 90) -> Samples:
    rng = np.random.default_rng(1)
    labels = rng.integers(0, 3, count)
    return labeled(rng.normal(size=(count, 6)) + labels[:, None], labels)


class SegmentFiles(NamedTuple):
    """The two files of a segment."""

    results: bytes
    contributions: bytes


def files_of(entries: Iterable[JournalEntry]) -> SegmentFiles:
    """Concatenate the vectors of the entries."""
    entries = list(entries)
    return SegmentFiles(b"".join(entry.result for entry in entries), b"".join(entry.contribution for entry in entries))


class Posted(NamedTuple):
    """A trainer's posted segment document and its files."""

    document: SegmentDocument
    files: SegmentFiles


@dataclass
class Swarm:
    """Trains step by step; `spoil` changes what a peer sends. `entries[peer]` is that peer's journal."""

    program: Program
    data: SampleSource
    identities: list[Identity]
    spoil: Spoil = lambda _step, _peer, vector: vector
    swarm: bytes = SWARM
    unsigned: str = ""  # a peer whose contribution signatures are invalid
    cheats: dict[str, Adversary] = field(default_factory=dict)
    false_sums: dict[str, int] = field(default_factory=dict)  # shard owner -> step at which it forges its sum
    silent_voter: str = ""
    framed: str = ""  # a shard owner whose sums the leader supplies
    entries: dict[str, list[JournalEntry]] = field(default_factory=dict)
    views: list[JournalView] = field(default_factory=list)
    head: bytes = b""
    height: int = 0
    view: int = 0
    attempt: int = 0  # in which members vote
    start: TrainState | None = None
    rollbacks: int = 0
    clip: float = 0.0
    device: str = "cpu"
    threads: int = 1

    def __post_init__(self) -> None:
        self.job = self.program.spec
        self.here, self.vectors = self.identities, vector_format(self.job)
        self.model = FlatModel.of(self.program, self.device, self.threads)
        self.state = self.start or TrainState.start(self.job, self.model)
        self.sampler = Sampler.after_rollbacks(self.job.seed, len(self.data), self.rollbacks)
        self.entries = {peer: [] for peer in self.peers}
        self.change_view(())

    @property
    def peers(self) -> tuple[str, ...]:
        return tuple(str(identity.peer_id) for identity in self.identities)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self._step()

    def change_view(self, absent: tuple[str, ...]) -> None:
        """Commit a view of all peers except `absent`, certified by the previous view (by all peers at genesis)."""
        before = self.here
        self.here = [identity for identity in self.identities if identity.peer_id not in absent]
        peers = tuple(str(identity.peer_id) for identity in self.here)
        made = ViewRecord(
            swarm=self.swarm,
            height=self.height,
            view=self.view,
            attempt=0,
            step=self.state.step,
            next=View(self.view + 1, peers, (1,) * len(peers)),
            removed={},
            previous_digest=self.head,
        )
        self.views.append(JournalView(self.view + 1, record.encode(made), self.certificate(made, before)))
        self.head, self.height, self.view = record.digest(made), self.height + 1, self.view + 1

    def take_over(self, founder: Identity) -> None:
        """Start a new epoch with `founder` as its only member."""
        me = str(founder.peer_id)
        made = ViewRecord(
            swarm=self.swarm,
            height=self.height,
            view=self.view,
            attempt=TAKEOVER_ATTEMPT,
            step=self.state.step,
            next=View(EPOCH_VIEWS, (me,), (1,)),
            removed={},
            previous_digest=self.head,
        )
        proof = certificate.encode(certificate.sign_takeover(made, me, IdentityKeys(founder)))
        self.views.append(JournalView(EPOCH_VIEWS, record.encode(made), proof))
        self.here, self.view = [founder], EPOCH_VIEWS
        self.head, self.height = record.digest(made), self.height + 1

    def segment(self, peer: str, first: int = 0, last: int | None = None) -> Posted:
        last = self.job.steps - 1 if last is None else last
        return self.posted(peer, [entry for entry in self.entries[peer] if first <= entry.step <= last], first, last)

    def posted(self, peer: str, entries: list[JournalEntry], first: int = 0, last: int | None = None) -> Posted:
        """Build a segment from the entries without validating them."""
        files = files_of(entries)
        document = SegmentDocument(
            version=1,
            job="7",
            peer=peer,
            first=first,
            last=self.job.steps - 1 if last is None else last,
            views=tuple(self.views),
            entries=tuple(to_segment_entry(entry) for entry in entries),
            results=(str(cid_of(files.results)),),
            contributions=(str(cid_of(files.contributions)),) if files.contributions else (),
        )
        return Posted(document, files)

    def declare(self, vector: Vector) -> float:
        """Return the norm that a trainer signs."""
        return math.sqrt(vectors.squared_norm(vector))

    def _step(self) -> None:
        here = self.here
        peers = tuple(str(identity.peer_id) for identity in here)
        step, batch = self.state.step, self.job.global_batch
        cuts = [self.state.sampler_state.cursor + batch * i // len(peers) for i in range(len(peers) + 1)]
        ranges = {peer: ((cuts[i], cuts[i + 1]),) for i, peer in enumerate(peers)}
        parts = [self.spoil(step, peer, self._gradient(peer, ranges[peer])) for peer in peers]
        keys = [rounding_key(step, ranges[peer]) for peer in peers]
        parts = [quantize(part, self.vectors.codec, key) for part, key in zip(parts, keys, strict=True)]
        counts = tuple(cuts[i + 1] - cuts[i] for i in range(len(peers)))
        norms = tuple(self.declare(part) for part in parts) if self.clip else (0.0,) * len(parts)
        factors = vectors.clip_factors(norms, counts, self.clip)
        result = vectors.weighted_mean(parts, counts, factors)
        for owner, (start, stop) in vectors.shards(len(result), peers).items():
            if self.false_sums.get(owner) == step:
                result[start:stop] *= np.float32(1.5)
        result = quantize(result, self.vectors.codec, rounding_key(step))
        digests = tuple(vectors.vector_digest(part) for part in parts)
        signed = tuple(
            self._signature(identity, step, ranges[peer], count, digest, norm=norm)
            for identity, peer, count, digest, norm in zip(here, peers, counts, digests, norms, strict=True)
        )
        made = StepRecord(
            swarm=self.swarm, height=self.height, view=self.view, attempt=0, step=step, members=peers,
            incarnations=(1,) * len(peers), ranges=ranges, size=len(result), contributors=peers, samples=counts,
            clip_factors=factors, norms=norms, contribution_digests=digests, contribution_signatures=signed,
            rejected={}, owners=peers, state_digest=self.state.digest(), previous_digest=self.head,
            result_digest=vectors.vector_digest(result),
        )  # fmt: skip
        messages = sum_messages(made, measure(result, len(result)).digests)
        owners = dict(zip(peers, here, strict=True))
        signers = [here[0] if owner == self.framed else owners[owner] for owner in messages]
        sums = tuple(IdentityKeys(who).sign(each) for who, each in zip(signers, messages.values(), strict=True))
        made = msgspec.structs.replace(made, sum_signatures=sums)
        proof = self.certificate(made, here)
        before = self.state.digest()
        self.state.apply(result, self.state.sampler_state.after(ranges, peers, batch))
        for cheat in self.cheats.values():
            cheat.learn(result)
        for peer, part in zip(peers, parts, strict=True):
            self.entries[peer].append(
                JournalEntry(
                    step=step,
                    record=record.encode(made),
                    certificate=proof,
                    contribution=self.vectors.pack(part),
                    result=self.vectors.pack(result),
                    pre_digest=before,
                    post_digest=self.state.digest(),
                )
            )
        self.head, self.height = record.digest(made), self.height + 1

    def _gradient(self, peer: str, ranges: record.Ranges) -> Vector:
        batch = local_batch(self.job, self.data, self.sampler, ranges)
        self.model.load(self.state.parameters)
        work = self.cheats[peer].contribution if peer in self.cheats else contribution
        return work(self.model, batch, self.state.step).vector

    def _signature(
        self, who: Identity, step: int, ranges: record.Ranges, count: int, digest: bytes, *, norm: float = 0.0
    ) -> bytes:
        peer = str(who.peer_id)
        message = record.commitment_message(
            self.swarm, step, peer, 1, ranges, count, digest, self.state.digest(), norm=norm
        )
        return bytes(64) if peer == self.unsigned else IdentityKeys(who).sign(message)

    def certificate(self, made: Record, voters: list[Identity]) -> bytes:
        digest = record.digest(made)
        message = certificate.ballot(self.swarm, made.view, made.height, self.attempt, digest)
        votes = {str(voter.peer_id): IdentityKeys(voter).sign(message) for voter in voters}
        if made.height:
            votes.pop(self.silent_voter, None)
        return certificate.encode(Certificate(digest, made.height, made.view, self.attempt, votes))


def identities(count: int) -> list[Identity]:
    return [Identity.from_seed(hashlib.sha256(bytes([i])).digest()) for i in range(count)]


def wallet_of(peer: str) -> str:
    return "0x" + hashlib.sha256(peer.encode()).hexdigest()[:40]
