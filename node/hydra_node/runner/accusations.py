"""Accusing a trainer of a false training step, and judging such an accusation.

The evidence is a file with one signed step and the training state before it. The accuser names that file on the chain
and posts a bond, and the job's validators replay it.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

import msgspec

from hydra_node.allreduce.core import record as records
from hydra_node.chain.bindings.events import Accused
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.enums import Role
from hydra_node.compute.engine.model import FlatModel, Model
from hydra_node.compute.engine.state import InvalidStateError, TrainState, max_state_bytes
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.blocks import Blocks
from hydra_node.protocol.jobs.accusation_outcome import AccusationOutcome, outcome_of
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.job_files import TrainingJob, swarm_id
from hydra_node.protocol.jobs.registration import enrollment_of
from hydra_node.protocol.jobs.segments import (
    MAX_STEP_BYTES,
    InvalidEvidenceError,
    InvalidStepError,
    SignedStep,
    check_signed,
    decode_canonical,
    read_evidence,
    store_evidence,
)
from hydra_node.runner.replay import Offense, false_sample_counts, replay, replay_contribution, sampler_after

_LENGTH_BYTES = 8
_MAX_HEADER_BYTES = 2 * MAX_STEP_BYTES  # a step of the largest size leaves room to name its contributors again


class AccusedPart(msgspec.Struct, frozen=True):
    """The part of a training step that an accusation says is false: some trainers' gradients, or the whole step.

    Validators replay nothing else, so the rest of the step cannot shield a culprit.

    Attributes:
        step: The accused step.
        contributors: The peers whose gradients are accused. If empty, the whole step is, including its sums.
    """

    step: SignedStep
    contributors: frozenset[str] = frozenset()

    @classmethod
    def of(cls, step: SignedStep, culprits: Mapping[str, Offense]) -> Self:
        """Return the smallest part of `step` that validators must recompute to convict the `culprits`, by peer ID.

        That part is normally the culprits' own gradients. If a culprit has signed a false sum of gradients, it is the
        whole step, since checking a sum takes every trainer's gradient.
        """
        # A sum can be checked only by recomputing all of its terms.
        if Offense.SUM in culprits.values():
            return cls(step)
        return cls(step, frozenset(culprits))


@dataclass(frozen=True, slots=True)
class Judgment:
    """The outcome of replaying an accused training step. An accusation without culprits is dismissed.

    Attributes:
        culprits: The offense of each convicted trainer, by wallet.
        step: The number of the accused step.
        record: The digest of its record, which may or may not be a certified one.
    """

    culprits: Mapping[str, Offense] = field(default_factory=dict)
    step: int = 0
    record: bytes = b""


@dataclass(frozen=True, slots=True)
class AccusationContext:
    """An accusation's evidence file, with the facts from the chain that are needed to judge it, as of when it was made.

    Attributes:
        cid: The CID of the accuser's evidence.
        swarms: The swarm ID of each of the job's launches (its runs between restarts).
        wallets: The wallet of each trainer, by peer ID.
        slashed: The wallets that had already lost their stake.
    """

    cid: str
    swarms: frozenset[bytes]
    wallets: dict[str, str]
    slashed: frozenset[str]

    @classmethod
    def of(cls, client: ChainClient, accused: Accused) -> Self:
        """Collect from the chain's events what is needed to judge the accusation `accused`, as of just before it."""
        enrollment = enrollment_of(client, accused.job_id, before=accused)
        launches = certified_head_of(client.history, accused.job_id, before=accused).launch
        swarms = frozenset(swarm_id(client, accused.job_id, launch) for launch in range(1, launches + 1))
        return cls(accused.cid, swarms, dict(enrollment.wallets), enrollment.slashed)


def max_evidence_bytes(spec: TrainingSpec) -> int:
    """Return the most bytes that the evidence file of an accusation may have, in a job with this `spec`."""
    return _LENGTH_BYTES + _MAX_HEADER_BYTES + max_state_bytes(spec)


def encode_evidence(accused_part: AccusedPart, state: TrainState) -> list[memoryview]:
    """Serialize the evidence for an accusation: the accused step, and the training `state` before it.

    Returns:
        The consecutive parts of the file, from which anyone can replay the step. They share memory with `state`.
    """
    header = msgspec.msgpack.encode(accused_part, order="deterministic")
    return [memoryview(len(header).to_bytes(_LENGTH_BYTES) + header), *state.buffers()]


def read_step(file: Path) -> SignedStep:
    """Read only the accused step from an evidence file that this machine has written, without the state. Blocking."""
    with file.open("rb") as opened:
        header_bytes = int.from_bytes(opened.read(_LENGTH_BYTES))
        return decode_canonical(opened.read(header_bytes), AccusedPart).step


def publish_evidence(ipfs: Blocks, accused_part: AccusedPart, state: TrainState, tag: str) -> str:
    """Store the evidence that a training step is false in IPFS, and return its CID. Blocking.

    The file is pinned under the name `{tag}/evidence/{cid}`.
    """
    return store_evidence(ipfs, encode_evidence(accused_part, state), f"{tag}/evidence")


def may_accuse(client: ChainClient, job_id: int, cid: str) -> bool:
    """Return whether the client's wallet may accuse a trainer of this job with the evidence file `cid`.

    It may not if an earlier accusation of its own with the same file is still open, was upheld or was dismissed.
    """
    earlier = client.history.find(Accused, job_id=job_id, accuser=client.address, cid=cid)
    return all(outcome_of(client.history, each) is AccusationOutcome.CLOSED for each in earlier)


def accuse(client: ChainClient, job_id: int, role: Role, cid: str) -> Accused | None:
    """Send the transaction that accuses the training step in a published evidence file of being false. Blocking.

    The accuser deposits a bond, which it loses if validators dismiss the accusation. The caller must serve the file
    until the validators have it.

    Args:
        client: The accuser's client.
        job_id: The job's ID.
        role: The role whose free stake pays the bond.
        cid: The result of `publish_evidence`.

    Returns:
        The accusation's event, or None if nothing was sent because this wallet has already used the file; see
        `may_accuse`. Another wallet's accusation with the same file does not prevent this one.

    Raises:
        RevertedError: The stake does not cover the bond, or the job admits no further accusation from this wallet.
    """
    client.history.refresh()
    if not may_accuse(client, job_id, cid):
        return None
    return client.training.accuse(job_id, role, cid).event(Accused)


def judge(ipfs: Blocks, job: TrainingJob, model: FlatModel, case: AccusationContext) -> Judgment:
    """Fetch an accusation's evidence, recompute the accused part of the step, and return who is guilty. Blocking.

    Every machine that has the file reaches the same judgment. Invalid evidence convicts nobody.

    Raises:
        StorageError: No peer provides the file, or the local store failed.
    """
    try:
        accused_part, state = parse_evidence(read_evidence(ipfs, case.cid, max_evidence_bytes(job.spec)), model)
        step = accused_part.step
        check_signed(step, case.swarms, case.wallets, model.size)
        sampler_after(job.spec, state, step.record)  # bounds the work
        slashed = {peer for peer, wallet in case.wallets.items() if wallet in case.slashed}
        with model.on_cpu():  # an acquittal costs the accuser, and a card may share a flaw with the accused's
            found = _find_culprits(job, model, accused_part, state, slashed)
    except InvalidEvidenceError, InvalidStepError:
        return Judgment()
    offenses = {case.wallets[peer]: offense for peer, offense in found.items()}
    # Otherwise an account without stake could be accused for ever, at no cost.
    culprits = {wallet: offense for wallet, offense in offenses.items() if wallet not in case.slashed}
    return Judgment(culprits, step.record.step, records.digest(step.record))


def _find_culprits(
    job: TrainingJob, model: Model, accused_part: AccusedPart, state: TrainState, slashed: Collection[str]
) -> dict[str, Offense]:
    """Return each culprit's offense by peer. A wrong number of samples convicts without a replay."""
    record = accused_part.step.record
    miscounted = false_sample_counts(record)
    if not accused_part.contributors:
        # A peer that has nothing left to lose must not stand in for the other culprits.
        if miscounted.keys() - slashed:
            return miscounted
        return replay(model, job.samples, state, accused_part.step).culprits

    culprits = {}
    for peer, samples in zip(record.contributors, record.samples, strict=True):
        if peer not in accused_part.contributors:
            continue
        if peer in miscounted:
            culprits[peer] = miscounted[peer]
        elif samples:
            culprits |= replay_contribution(model, job.samples, state, record, peer).culprits
    return culprits


def parse_evidence(data: bytes, model: Model) -> tuple[AccusedPart, TrainState]:
    """Decode an accusation's evidence file into the accused step and the training state before it.

    Raises:
        InvalidEvidenceError: The file is malformed, oversized or not encoded canonically.
    """
    header_bytes = int.from_bytes(data[:_LENGTH_BYTES])
    if header_bytes > _MAX_HEADER_BYTES:
        raise InvalidEvidenceError(f"the accused step has {header_bytes:,} bytes")
    body = memoryview(data)[_LENGTH_BYTES:]
    accused_part = decode_canonical(body[:header_bytes], AccusedPart)
    serialized = body[header_bytes:]
    try:
        state = TrainState.from_bytes(model.program, serialized)
    except InvalidStateError as error:
        raise InvalidEvidenceError(f"the accused state is malformed: {error.what}") from error
    state_header = state.buffers()[0]
    if serialized[: len(state_header)] != state_header:  # as in `decode_canonical`
        raise InvalidEvidenceError("the accused state is not encoded canonically")
    return accused_part, state
