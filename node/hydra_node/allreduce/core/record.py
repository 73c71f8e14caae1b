"""The records of a swarm's hash-chained log, training steps and changes of members, and the signatures in them.

The canonical encoding is msgpack with sorted keys. A record's digest is the SHA-256 of that encoding.
"""

import hashlib
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Annotated

import msgspec

from hydra_node.allreduce.errors import InvalidRecordError
from hydra_node.allreduce.tensor.codec import CODECS
from hydra_node.allreduce.tensor.vectors import MAX_SIZE, clip_factors, combine, shards, weights

Range = tuple[int, int]
Ranges = tuple[Range, ...]
Count = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]
ShortBytes = Annotated[bytes, msgspec.Meta(max_length=64)]
"""At most 64 bytes from another peer: a digest, a signature or an attachment."""

GENESIS_VIEW = 0
EPOCH_VIEWS = 2**32
"""How many numbers for membership lists (views) belong to one epoch of a swarm.

A new epoch begins when a swarm is restarted after losing its majority. Epoch e numbers its views from `e * EPOCH_VIEWS`
on, so all views of a later epoch have higher numbers.
"""
TAKEOVER_ATTEMPT = -1
"""The Paxos ballot number that marks a record with which one member restarts a swarm that has lost its majority.

Ordinary ballots are numbered from 0, so no other record has this number.
"""
STAND_IN_VIEW = 2
"""The only swarm size at which a restarted member may vote without first joining the swarm again.

A restart loses a member's earlier votes. In a swarm of two, every majority includes the other member, which knows
whatever was committed, unless it has restarted too.
"""
NO_DIGEST = b""
MAX_ATTACHMENT_BYTES = 64
_SIGNATURE_BYTES = 64
_BASE_BYTES = 8192  # records are bounded, so that a leader cannot make segments arbitrarily large
_MEMBER_BYTES = 704


class MembershipView(msgspec.Struct, frozen=True, array_like=True):
    """A numbered, ordered list of the members of a swarm, called a *view*. The first member is the leader.

    `incarnations` identifies each member's process, because a peer that restarts has forgotten its votes and must join
    again.
    """

    number: int
    members: tuple[str, ...]
    incarnations: tuple[int, ...]

    @property
    def epoch(self) -> int:
        """The epoch of this membership list. It increases only when a swarm is restarted after losing its majority."""
        return self.number // EPOCH_VIEWS

    @property
    def leader(self) -> str:
        """The peer ID of the first member, which plans and proposes the training steps."""
        return self.members[0]

    @property
    def majority(self) -> int:
        """The number of members whose votes commit a log entry: more than half."""
        return len(self.members) // 2 + 1

    def proposer(self, attempt: int) -> str:
        """Return the only member that may propose a record in the Paxos ballot `attempt`."""
        return self.members[attempt % len(self.members)]

    def incarnation(self, peer: str) -> int | None:
        """Return the number that identifies the process with which `peer` is a member, or None if it is none."""
        return self.incarnations[self.members.index(peer)] if peer in self.members else None


class StepRecord(msgspec.Struct, frozen=True, tag="step", kw_only=True):
    """The log record of one training step. Sampling, audits and payment all rely on it alone.

    The tuples from `samples` to `contribution_signatures`, and `norms` and `attachments`, have one element for each of
    the `contributors`.

    Attributes:
        swarm: The swarm's ID.
        height: The record's index in the log.
        view: The number of the membership list that committed it.
        attempt: The Paxos ballot in which it was first proposed.
        step: The training step, counted from 0.
        members: The peer IDs of the members.
        incarnations: The number that identifies each member's process.
        ranges: The sample positions that were assigned to each peer, including those whose gradients do not count.
        size: The number of elements in a gradient.
        contributors: The peers whose gradients count, in the order of summation.
        samples: The number of samples behind each gradient.
        clip_factors: The factor, at most 1, by which each gradient is scaled down. It follows from the `norms`.
        contribution_digests: The digest of each gradient.
        contribution_signatures: Each contributor's signature; see `Commitment`.
        rejected: Why a peer's gradient was rejected, by peer ID.
        owners: The members that each summed one slice of the gradients.
        state_digest: The digest of the training state before the step, or empty if it is unknown.
        previous_digest: The digest of the previous record.
        codec: The wire format to which gradients and the result are quantized.
        result_digest: The digest of the averaged gradient. It is empty in the leader's first proposal.
        norms: The signed L2 norm of each gradient.
        shares: The relative size of each owner's slice. If empty, all are equal.
        sum_signatures: The owners' signatures of their slices, in the order of `shards`.
        attachments: The bytes that the workload had each contributor sign with its gradient.
        shard_limits: The largest L2 norm of each of the `shards`. If empty, only the whole result is bounded.
    """

    swarm: bytes
    height: int
    view: int
    attempt: int
    step: int
    members: tuple[str, ...]
    incarnations: tuple[int, ...]
    ranges: dict[str, Ranges]
    size: int
    contributors: tuple[str, ...]
    samples: tuple[int, ...]
    clip_factors: tuple[float, ...]
    contribution_digests: tuple[bytes, ...]
    contribution_signatures: tuple[bytes, ...]
    rejected: dict[str, str]
    owners: tuple[str, ...]
    state_digest: bytes
    previous_digest: bytes
    codec: str = "fp32"
    result_digest: bytes = NO_DIGEST
    norms: tuple[float, ...] = ()
    shares: tuple[int, ...] = ()
    sum_signatures: tuple[bytes, ...] = ()
    attachments: tuple[bytes, ...] = ()
    shard_limits: tuple[float, ...] = ()

    @property
    def weights(self) -> tuple[float, ...]:
        """The factor of each contributor's gradient in the step's average: its share of samples times its clipping."""
        return weights(self.samples, self.clip_factors)

    @property
    def shards(self) -> Mapping[str, Range]:
        """The element range of the averaged gradient that each member summed, by peer ID. Empty ranges are omitted."""
        return shards(self.size, self.owners, self.shares)

    @property
    def proposal(self) -> StepRecord:
        """This record as the leader proposed it: without the result's digest and the signatures of the sums."""
        return msgspec.structs.replace(self, result_digest=NO_DIGEST, sum_signatures=())

    def norm_of(self, peer: str) -> float:
        """Return the L2 norm that the contributor `peer` has signed for its gradient."""
        return self.norms[self.contributors.index(peer)]

    def has_assigned_samples(self) -> bool:
        """Return whether each contributor's gradient counts for exactly as many samples as were assigned to it."""
        return self.samples == tuple(count_samples(self.ranges.get(peer, ())) for peer in self.contributors)

    def is_clipped_correctly(self, slack: float, max_norm: float) -> bool:
        """Return whether the gradients' clip factors follow from their signed norms, so that no leader chose them.

        `slack` and `max_norm` are the job's settings for `vectors.clip_factors`.
        """
        return self.clip_factors == clip_factors(self.norms, self.samples, slack, max_norm)


class ViewRecord(msgspec.Struct, frozen=True, tag="view", kw_only=True):
    """The log record of a change of members, which the previous members commit.

    Attributes:
        swarm: The swarm's ID.
        height: The record's index in the log.
        view: The number of the membership list that committed it.
        attempt: The Paxos ballot in which it was first proposed.
        step: The next training step.
        next: The new members.
        removed: Why each former member was removed, by peer ID.
        previous_digest: The digest of the previous record.
    """

    swarm: bytes
    height: int
    view: int
    attempt: int
    step: int
    next: MembershipView
    removed: dict[str, str]
    previous_digest: bytes

    @property
    def takes_over(self) -> bool:
        """Whether one member restarts the swarm with this record, after the majority was lost.

        That starts a new epoch, which voids whatever the previous members commit later.
        """
        return self.next.epoch > self.view // EPOCH_VIEWS


Record = StepRecord | ViewRecord

_encoder = msgspec.msgpack.Encoder(order="deterministic")


def count_samples(ranges: Ranges) -> int:
    """Return the number of sample positions in a tuple of half-open `(start, stop)` ranges."""
    return sum(max(0, stop - start) for start, stop in ranges)


def encode(record: Record) -> bytes:
    """Return the canonical msgpack encoding of a log record, which is the same on every machine."""
    return _encoder.encode(record)


def digest(record: Record) -> bytes:
    """Return the SHA-256 of a log record's canonical encoding, by which votes and later records refer to it."""
    return hashlib.sha256(encode(record)).digest()


def check_well_formed(record: Record) -> None:
    """Raise InvalidRecordError unless a log record is consistent in itself and not oversized.

    No signature is checked.
    """
    if isinstance(record, StepRecord):
        _check_step(record)
        peers = len(record.members)
        record = record.proposal  # or a leader could pad it so that the result takes it over the limit
    else:
        _check_view(record.next)
        peers = len(record.next.members) + min(len(record.removed), 64)
    size = len(encode(record))
    limit = _BASE_BYTES + _MEMBER_BYTES * peers
    if size > limit:
        raise InvalidRecordError(f"a record has {size:,} bytes", expected=f"at most {limit:,}")


def genesis(
    swarm: bytes, members: tuple[str, ...], incarnations: tuple[int, ...], attempt: int, step: int = 0
) -> ViewRecord:
    """Build the first record of a swarm's log, which names its founding `members` and its first training `step`."""
    return ViewRecord(
        swarm=swarm,
        height=0,
        view=GENESIS_VIEW,
        attempt=attempt,
        step=step,
        next=MembershipView(1, members, incarnations),
        removed={},
        previous_digest=NO_DIGEST,
    )


def _check_view(view: MembershipView) -> None:
    if not view.members or len(set(view.members)) != len(view.members) or len(view.incarnations) != len(view.members):
        raise InvalidRecordError("a view must list at least one member, each once and with its incarnation")


def are_valid_owners(owners: Sequence[str], shares: Sequence[int], members: Collection[str]) -> bool:
    """Return whether `owners`, the peers that each sum a slice of the gradients, are one or more distinct `members`.

    `shares`, the relative sizes of their slices, must be empty or have a positive number for each.
    """
    distinct = 0 < len(owners) == len(set(owners) & set(members))
    return distinct and len(shares) in {0, len(owners)} and all(share > 0 for share in shares)


def _check_step(record: StepRecord) -> None:
    _check_view(MembershipView(record.view, record.members, record.incarnations))
    count = len(record.contributors)
    columns = (record.samples, record.clip_factors, record.contribution_digests, record.contribution_signatures)
    if any(len(column) != count for column in columns) or len(set(record.contributors) & set(record.members)) < count:
        raise InvalidRecordError(
            "a step record must describe each contributor once", expected=f"{count} of each column"
        )
    if len(record.attachments) != count or any(len(each) > MAX_ATTACHMENT_BYTES for each in record.attachments):
        raise InvalidRecordError(
            "a step record needs an attachment for each contributor", expected=f"at most {MAX_ATTACHMENT_BYTES} bytes"
        )
    if not are_valid_owners(record.owners, record.shares, record.members):
        raise InvalidRecordError("the shard owners of a step must be a non-empty subset of its members, with shares")
    added = (record.result_digest, *record.sum_signatures)
    if len(record.sum_signatures) > len(record.owners) or max(map(len, added)) > _SIGNATURE_BYTES:
        raise InvalidRecordError("the result digest or the sum signatures of a step record are too long")
    if not 0 < record.size <= MAX_SIZE:
        raise InvalidRecordError(f"invalid vector size {record.size} in step record", expected=f"at most {MAX_SIZE}")
    if any(samples < 0 for samples in record.samples) or any(not 0 <= clip <= 1 for clip in record.clip_factors):
        raise InvalidRecordError("step record has a negative sample count or a clip factor outside [0, 1]")
    if len(record.norms) != count or not all(0 <= norm < math.inf for norm in record.norms):
        raise InvalidRecordError("a step record needs a finite norm for each contributor")
    if record.codec not in CODECS:
        raise InvalidRecordError("a step record names an unknown codec", expected=", ".join(CODECS))


class Commitment(msgspec.Struct, frozen=True, array_like=True):
    """A member's signed description of its gradient for one step, which is sent with every slice of that gradient.

    Attributes:
        swarm: The swarm's ID.
        step: The training step.
        peer: The member's peer ID.
        incarnation: The number that identifies the member's process.
        ranges: The sample positions that were assigned to it.
        samples: The number of samples behind the gradient.
        size: The number of elements in the gradient.
        chunks: The digest of each chunk of the gradient.
        signature: The member's signature of `message()`.
        state: The digest of the training state that the gradient is of, or empty if unknown. It is signed, so that a
            correct gradient of a planted or forked state cannot pass for a false gradient of the true one.
        norm: The gradient's L2 norm. It is signed, so that nobody else can have the gradient clipped.
        attachment: Bytes of the workload's choice.
    """

    swarm: bytes
    step: int
    peer: str
    incarnation: int
    ranges: Ranges
    # Owners copy these fields into their reports, so they have the same bounds there.
    samples: Count
    size: Count
    chunks: tuple[bytes, ...]
    signature: ShortBytes = b""
    state: ShortBytes = b""
    norm: float = 0.0
    attachment: ShortBytes = b""

    @property
    def digest(self) -> bytes:
        """The digest of the whole gradient, which follows from the digests of its chunks."""
        return combine(self.size, self.chunks)

    def message(self) -> bytes:
        """Return the bytes that the member signs for its gradient.

        An auditor can rebuild them from the step's record.
        """
        fields = (self.swarm, self.step, self.peer, self.incarnation, self.ranges, self.samples, self.digest)
        return commitment_message(*fields, self.state, norm=self.norm, attachment=self.attachment)


def commitment_message(  # noqa: PLR0917 - the order is the one in which the fields are signed
    swarm: bytes,
    step: int,
    peer: str,
    incarnation: int,
    ranges: Ranges,
    samples: int,
    digest: bytes,
    state: bytes,
    *,
    norm: float = 0.0,
    attachment: bytes = b"",
) -> bytes:
    """Return the bytes that `peer` signs to vouch for its gradient in a step. `Commitment` explains the arguments."""
    return _encoder.encode(
        ("hydra-contribution/4", swarm, step, peer, incarnation, ranges, samples, digest, state, norm, attachment)
    )


def find_valid_signers(
    record: StepRecord, verify: Callable[[str, bytes, bytes], bool], *, allow_unknown_state: bool = False
) -> set[str]:
    """Return the contributors to a step whose signatures match what its record says about their gradients.

    Args:
        record: A well-formed record.
        verify: Checks a peer's signature, given the peer ID, the message and the signature.
        allow_unknown_state: Whether to accept a signature that names no training state instead of the record's.
    """
    states = (record.state_digest, NO_DIGEST) if allow_unknown_state else (record.state_digest,)
    signers = set()
    for index, peer in enumerate(record.contributors):
        incarnation = record.incarnations[record.members.index(peer)]
        work = (record.ranges.get(peer, ()), record.samples[index], record.contribution_digests[index])
        norm = record.norm_of(peer)
        attachment = record.attachments[index]
        for state in states:
            message = commitment_message(
                record.swarm, record.step, peer, incarnation, *work, state, norm=norm, attachment=attachment
            )
            if verify(peer, message, record.contribution_signatures[index]):
                signers.add(peer)
                break
    return signers
