"""The signed record of each training step, and the files in which validators publish the steps that they certify.

Signed steps are all the evidence of a job: they prove who computed what, and so who is paid or slashed. A *segment* is
a run of consecutive steps that is certified at once.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Self

import msgspec

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import DOMAIN
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.errors import InvalidRecordError
from hydra_node.allreduce.reduction import find_unsigned_owners
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import hash_slice
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import INVALID_CONTENT, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.p2p.identity import verify
from hydra_node.protocol.jobs.certified_head import Certification
from hydra_node.protocol.learning_curve import StepMetrics, to_fixed

MAX_STEP_BYTES = 256 << 10
"""The most bytes that the signed record of one training step may have, not counting the step's gradient.

The limit leaves room for the signatures and votes of the largest possible number of trainers.
"""
_NOT_CANONICAL = "the evidence is not encoded canonically"


class InvalidStepError(HydraError):
    """A training step lacks a signature, is malformed, or does not follow from the state before it."""


class InvalidEvidenceError(RefusedInputError):
    """A file of certified steps or of an accusation is too large or malformed.

    The error depends only on the file's content, so every validator that reads the file raises it.
    """


class SignedStep(msgspec.Struct, frozen=True):
    """Everything that the trainers of a job signed in one step, without the gradients themselves.

    Attributes:
        record: The step's record. It has the signature of each trainer that contributed a gradient, and of each trainer
            that summed a shard of the gradients.
        chunks: The digests of the chunks of the summed gradient, which the latter trainers signed.
    """

    record: StepRecord
    chunks: tuple[bytes, ...]

    @classmethod
    def of(cls, record: StepRecord, result: vectors.Vector) -> Self:
        """Build the signed step from a step's `record` and its summed gradient `result`, whose chunks it hashes."""
        return cls(record, hash_slice(result, len(result), norms=False).digests)

    def metrics(self) -> StepMetrics:
        """Return the step's mean training loss: its trainers' signed losses, weighted by their numbers of samples."""
        from hydra_node.compute.engine.contribution import attached_loss  # imports the kernels

        total = 0.0
        for samples, attached in zip(self.record.samples, self.record.attachments, strict=True):
            if samples:
                total += samples * attached_loss(attached)
        count = sum(self.record.samples)
        loss = to_fixed(total / count) if count else None
        return StepMetrics(self.record.step, loss)


@dataclass(frozen=True, slots=True)
class SignatureVerifier:
    """Verifies trainers' signatures for a node that is not a trainer itself, such as a validator. It cannot sign."""

    def sign(self, message: bytes) -> bytes:
        """Raise NotImplementedError. The method exists only so that a verifier can stand in for a trainer's keys."""
        raise NotImplementedError("only members of the swarm sign")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        """Return whether `signature` is the signature of an all-reduce `message` by the peer with the ID `peer`."""
        return verify(peer, message, signature, domain=DOMAIN)


def check_signed(step: SignedStep, swarms: Collection[bytes], trainers: Collection[str], size: int) -> None:
    """Check that an untrusted training step belongs to a job, and has the signature of every trainer that it names.

    This needs no model, and does not check that the gradients were computed correctly.

    Args:
        step: The step to check.
        swarms: The `swarm_id` of each launch of the job to which the step may belong.
        trainers: The peers that may sign or be assigned samples.
        size: The job's number of trainable parameters.

    Raises:
        InvalidStepError: The step is malformed, belongs elsewhere, or lacks a signature.
    """
    record = step.record
    try:
        records.check_well_formed(record)
    except InvalidRecordError as error:
        raise InvalidStepError(f"step {record.step} is malformed: {error.what}") from error
    if record.swarm not in swarms or record.size != size:
        raise InvalidStepError(f"step {record.step} belongs to another job or launch")
    # The names in `ranges` become part of the state, whose size must stay bounded.
    if not all(peer in trainers for peer in (*record.contributors, *record.shards, *record.ranges)):
        raise InvalidStepError(f"step {record.step} names a peer without stake or without a seat in the job")
    if not record.state_digest or records.find_valid_signers(record, SignatureVerifier().verify) != set(
        record.contributors
    ):
        raise InvalidStepError(f"step {record.step} lacks a contributor's signature")
    # With chunks left out, an owner's signature of its shard would pass for one of a longer shard.
    has_all_chunks = len(step.chunks) == math.ceil(size / vectors.chunk_length(size))
    if not has_all_chunks or vectors.combine(size, step.chunks) != record.result_digest:
        raise InvalidStepError(f"the chunks of step {record.step} are not those of its result")
    if find_unsigned_owners(record, step.chunks, SignatureVerifier().verify):
        raise InvalidStepError(f"step {record.step} lacks the signature of a shard's owner")


def decode_canonical[T](data: bytes | memoryview, kind: type[T]) -> T:
    """Decode untrusted MessagePack as the type `kind`, and accept only the one canonical encoding of the value.

    All validators must agree on whether a file is valid. A decoder skips unknown fields, but fails if they are nested
    deeper than its stack allows. Accepting only one encoding makes the outcome independent of that.

    Raises:
        InvalidEvidenceError: The data is malformed or not canonical.
    """
    value = _decode(data, kind)
    if msgspec.msgpack.encode(value, order="deterministic") != data:
        raise InvalidEvidenceError(_NOT_CANONICAL)
    return value


def _decode[T](data: bytes | memoryview, kind: type[T]) -> T:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidEvidenceError(f"malformed evidence: {error}") from error


def _canonical_size(parts: Sequence[memoryview]) -> int:
    """Return the size of a list of byte strings in MessagePack, with the shortest header for the list and for each."""
    size = 1 if len(parts) < 2**4 else 3 if len(parts) < 2**16 else 5
    return size + sum(len(part) + (2 if len(part) < 2**8 else 3 if len(part) < 2**16 else 5) for part in parts)


def encode_segment(steps: Sequence[SignedStep]) -> bytes:
    """Encode consecutive signed steps as the file that a certificate names. Equal steps always give equal bytes.

    The file is a MessagePack list that has each step's own encoding as bytes.
    """
    return msgspec.msgpack.encode([msgspec.msgpack.encode(step, order="deterministic") for step in steps])


def decode_segment(data: bytes, max_steps: int) -> list[SignedStep]:
    """Decode a file of at most `max_steps` signed training steps, as written by `encode_segment`. Blocking.

    Raises:
        InvalidEvidenceError: The file is malformed, or has too many steps or too large a step.
    """
    # One step at a time, because no other thread runs while msgspec builds objects, or even skips them.
    encoded_steps: Any = Annotated[list[memoryview], msgspec.Meta(max_length=max_steps)]
    parts: list[memoryview] = _decode(data, encoded_steps)
    # Any other encoding of the list is longer. Encoding it again would copy the whole file while no other thread runs.
    if len(data) != _canonical_size(parts):
        raise InvalidEvidenceError(_NOT_CANONICAL)
    if any(len(part) > MAX_STEP_BYTES for part in parts):
        raise InvalidEvidenceError("a step of the segment is too large", expected=f"at most {MAX_STEP_BYTES} bytes")
    return [decode_canonical(part, SignedStep) for part in parts]


def segment_limit(certification: Certification) -> int:
    """Return the maximum size in bytes of the file with the steps that `certification` covers, for its download."""
    return (certification.certificate.step - certification.first_step) * MAX_STEP_BYTES


def fetch_segment(ipfs: Blocks, certification: Certification, timeout: float | None = None) -> list[SignedStep]:
    """Download the signed steps that a certificate covers. Their signatures are not checked here. Blocking.

    Raises:
        InvalidEvidenceError: The file does not hold those steps.
        StorageError: No peer provides the file, or the local store failed.
    """
    certificate = certification.certificate
    data = read_evidence(ipfs, certificate.segment_cid, segment_limit(certification), timeout)
    steps = decode_segment(data, certificate.step - certification.first_step)
    numbers = [step.record.step for step in steps]
    is_complete = numbers == list(range(certification.first_step, certificate.step))
    if not is_complete or records.digest(steps[-1].record) != certificate.record:
        raise InvalidEvidenceError(f"the segment {certificate.segment_cid} does not hold the certified steps")
    return steps


def certified_samples(ipfs: Blocks, certifications: Iterable[Certification]) -> Counter[str]:
    """Download certified steps, and count the samples that each trainer processed in them, by peer ID. Blocking.

    Signatures are not checked. Raises the errors of `fetch_segment`.
    """
    samples = Counter[str]()
    for certification in certifications:
        for step in fetch_segment(ipfs, certification):
            samples.update(dict(zip(step.record.contributors, step.record.samples, strict=False)))
    return samples


def store_evidence(ipfs: Blocks, parts: Sequence[memoryview], tag: str) -> str:
    """Store a file of certified steps or of an accusation on IPFS, and return its CID. Blocking.

    The file consists of `parts`, and is kept from garbage collection by the tag `{tag}/{cid}`.
    """

    def store() -> str:
        cid = ipfs.add(parts, pin=False)
        ipfs.put_node(tags.node(f"{tag}/{cid}", cid))
        return str(cid)

    try:
        return store()
    except StorageError:
        # A stranger's file may share these blocks. Deleting it takes them along until the tag protects them.
        return store()


def read_evidence(ipfs: Blocks, cid: str, limit: int, timeout: float | None = None) -> bytes:
    """Download a file of certified steps or of an accusation, which an untrusted party named on chain. Blocking.

    Raises:
        InvalidEvidenceError: The file has more than `limit` bytes, is malformed, or has an unusual block layout.
        StorageError: No peer provides the file, or the local store failed.
    """
    try:
        data = ipfs.cat(Cid.parse(cid), limit, timeout=timeout)
    except INVALID_CONTENT as error:
        raise InvalidEvidenceError(f"invalid file {cid!r}: {error.what}") from error
    # Padded blocks could take far more disk space than the limit.
    if str(cid_of(data)) != cid:
        raise InvalidEvidenceError(f"the file {cid} does not use the default UnixFS layout")
    return data
