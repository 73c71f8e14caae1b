"""Signed steps, which are all the evidence of a job, and the files in which the committee certifies them."""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, Self, TypeVar

import msgspec

from hydra_node.allreduce.core import record as records
from hydra_node.allreduce.core.commit_proof import DOMAIN
from hydra_node.allreduce.core.record import StepRecord
from hydra_node.allreduce.errors import InvalidRecordError
from hydra_node.allreduce.reduction import unsigned_shards
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import measure
from hydra_node.errors import HydraError, RefusedInputError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import INVALID_CONTENT, StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.identity import verify
from hydra_node.protocol.jobs.certified_head import Certification
from hydra_node.protocol.learning_curve import StepMetrics, to_fixed

MAX_STEP_BYTES = 256 << 10
"""Bounds a signed step, or a record with its votes, in a swarm of the largest size."""

T = TypeVar("T")


class InvalidStepError(HydraError):
    """A step lacks a signature, is malformed, or does not follow from the state before it."""


class InvalidEvidenceError(RefusedInputError):
    """A file that the chain names is too large or malformed. Every machine that has the file finds that."""


class SignedStep(msgspec.Struct, frozen=True):
    """Everything that trainers signed in one step.

    Attributes:
        record: The step's record, with the signature of each contributor and each shard's owner.
        chunks: The digests of the chunks of the step's result, which the owners signed.
    """

    record: StepRecord
    chunks: tuple[bytes, ...]

    @classmethod
    def of(cls, record: StepRecord, result: vectors.Vector) -> Self:
        """Describe a committed step, given its result."""
        return cls(record, measure(result, len(result), norms=False).digests)

    def metrics(self) -> StepMetrics:
        """Return the step's point on the learning curves: the signed losses, weighted by samples."""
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
    """Checks peers' signatures for those who do not vote in the swarm."""

    def sign(self, message: bytes) -> bytes:
        raise NotImplementedError("only members of the swarm sign")

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return verify(peer, message, signature, domain=DOMAIN)


def check_signed(step: SignedStep, swarms: Collection[bytes], trainers: Collection[str], size: int) -> None:
    """Check that each contributor and owner has signed what a step says about it. No model is needed.

    Args:
        step: The untrusted step to check.
        swarms: The IDs of the launches to which it may belong.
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
    if not record.state_digest or records.validly_signed(record, SignatureVerifier().verify) != set(
        record.contributors
    ):
        raise InvalidStepError(f"step {record.step} lacks a contributor's signature")
    # With chunks left out, an owner's signature of its shard would pass for one of a longer shard.
    has_all_chunks = len(step.chunks) == math.ceil(size / vectors.chunk_length(size))
    if not has_all_chunks or vectors.combine(size, step.chunks) != record.result_digest:
        raise InvalidStepError(f"the chunks of step {record.step} are not those of its result")
    if unsigned_shards(record, step.chunks, SignatureVerifier().verify):
        raise InvalidStepError(f"step {record.step} lacks the signature of a shard's owner")


def decode_canonical(data: bytes | memoryview, kind: type[T]) -> T:
    """Decode a stranger's MessagePack, on which all validators must agree. Raises InvalidEvidenceError.

    A decoder skips unknown fields, but fails if they are nested deeper than its stack allows. Accepting only the one
    encoding of a value makes the outcome independent of that.
    """
    try:
        value = msgspec.msgpack.decode(data, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidEvidenceError(f"malformed evidence: {error}") from error
    if msgspec.msgpack.encode(value, order="deterministic") != data:
        raise InvalidEvidenceError("the evidence is not encoded canonically")
    return value


def encode_segment(steps: Sequence[SignedStep]) -> bytes:
    """Return a segment's file, a MessagePack list with each step's encoding as bytes. Equal steps give equal bytes."""
    return msgspec.msgpack.encode([msgspec.msgpack.encode(step, order="deterministic") for step in steps])


def decode_segment(data: bytes, max_steps: int) -> list[SignedStep]:
    """Return the steps in a segment's file. Blocking; raises InvalidEvidenceError."""
    # One step at a time, because no other thread runs while msgspec builds objects, or even skips them.
    encoded_steps: Any = Annotated[list[memoryview], msgspec.Meta(max_length=max_steps)]
    parts: list[memoryview] = decode_canonical(data, encoded_steps)
    if any(len(part) > MAX_STEP_BYTES for part in parts):
        raise InvalidEvidenceError("a step of the segment is too large", expected=f"at most {MAX_STEP_BYTES} bytes")
    return [decode_canonical(part, SignedStep) for part in parts]


def segment_limit(certification: Certification) -> int:
    """Return the most bytes that a certified segment's file may have."""
    return (certification.certificate.step - certification.first_step) * MAX_STEP_BYTES


def fetch_segment(ipfs: IpfsClient, certification: Certification, timeout: float | None = None) -> list[SignedStep]:
    """Return the steps that a certificate names. Their signatures remain to be checked. Blocking.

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


def certified_samples(ipfs: IpfsClient, certifications: Iterable[Certification]) -> Counter[str]:
    """Return each peer's samples in certified segments, without checking signatures. Raises like `fetch_segment`."""
    samples = Counter[str]()
    for certification in certifications:
        for step in fetch_segment(ipfs, certification):
            samples.update(dict(zip(step.record.contributors, step.record.samples, strict=False)))
    return samples


def store_evidence(ipfs: IpfsClient, parts: Sequence[memoryview], tag: str) -> str:
    """Store a file that the chain will name, keep it under `tag`, and return its CID. Blocking."""

    def store() -> str:
        cid = ipfs.add(parts, pin=False)
        ipfs.put_node(tags.node(f"{tag}/{cid}", cid))
        return str(cid)

    try:
        return store()
    except StorageError:
        # A stranger's file may share these blocks. Deleting it takes them along until the tag protects them.
        return store()


def read_evidence(ipfs: IpfsClient, cid: str, limit: int, timeout: float | None = None) -> bytes:
    """Return a file of at most `limit` bytes that a stranger named. Raises InvalidEvidenceError or StorageError."""
    try:
        data = ipfs.cat(Cid.parse(cid), limit, timeout=timeout)
    except INVALID_CONTENT as error:
        raise InvalidEvidenceError(f"invalid file {cid!r}: {error.what}") from error
    # Padded blocks could take far more disk space than the limit.
    if str(cid_of(data)) != cid:
        raise InvalidEvidenceError(f"the file {cid} does not use the default UnixFS layout")
    return data
