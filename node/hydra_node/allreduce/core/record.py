"""Hash-chained log records: committed steps and view changes.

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
"""A digest, a signature or an attachment."""

GENESIS_VIEW = 0
EPOCH_VIEWS = 2**32
"""Each epoch numbers its views from its own multiple of this, so view numbers are ordered across epochs."""
TAKEOVER_ATTEMPT = -1
"""The attempt number that marks a takeover. Paxos never uses it."""
STAND_IN_VIEW = 2
"""View size at which a new incarnation may vote for its predecessor, provided the other member has not restarted."""
NO_DIGEST = b""
MAX_ATTACHMENT_BYTES = 64
_SIGNATURE_BYTES = 64
_BASE_BYTES = 8192  # records are bounded, so that a leader cannot make segments arbitrarily large
_MEMBER_BYTES = 704


class MembershipView(msgspec.Struct, frozen=True, array_like=True):
    """Ordered voting `members`; the first is the leader.

    `incarnations` distinguishes restarts of a peer, because a restarted process has lost its votes.
    """

    number: int
    members: tuple[str, ...]
    incarnations: tuple[int, ...]

    @property
    def epoch(self) -> int:
        """The epoch of this view, which only quorum recovery increases."""
        return self.number // EPOCH_VIEWS

    @property
    def leader(self) -> str:
        """The member that plans the steps."""
        return self.members[0]

    @property
    def majority(self) -> int:
        """The quorum size."""
        return len(self.members) // 2 + 1

    def proposer(self, attempt: int) -> str:
        """Return the only member that may propose in `attempt`."""
        return self.members[attempt % len(self.members)]

    def incarnation(self, peer: str) -> int | None:
        """Return the incarnation of `peer` in this view, or None if it is not a member."""
        return self.incarnations[self.members.index(peer)] if peer in self.members else None


class StepRecord(msgspec.Struct, frozen=True, tag="step", kw_only=True):
    """A committed step: the single source of truth for sampling, audits and payment.

    `contributors` is in summation order, as are `samples`, `clip_factors`, `contribution_digests`, `attachments` and
    `contribution_signatures` (see `Commitment`). `ranges` also covers members that did not contribute, and `rejected`
    gives the reason for each rejection. `state_digest` identifies the state before the step (empty if unknown).
    `norms` holds the signed L2 norm of each contribution, from which the clip factors follow.
    `shares` holds the relative size of each owner's shard; if empty, all are equal. `sum_signatures` holds the
    owners' signatures of the result's `shards`, in order (see `reduction.find_unsigned_owners`). `shard_limits` holds
    the largest L2 norm of each of those shards; if empty, only the whole result is bounded (see `tensor.bounds`).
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
        """The weight of each contribution in the result."""
        return weights(self.samples, self.clip_factors)

    @property
    def shards(self) -> Mapping[str, Range]:
        """The range of the result that each owner summed, in order. Owners of empty shards are omitted."""
        return shards(self.size, self.owners, self.shares)

    @property
    def proposal(self) -> "StepRecord":
        """The record without the fields that voters add."""
        return msgspec.structs.replace(self, result_digest=NO_DIGEST, sum_signatures=())

    def norm_of(self, peer: str) -> float:
        """Return the norm that a contributor declared."""
        return self.norms[self.contributors.index(peer)]

    def has_assigned_samples(self) -> bool:
        """Return whether each contributor counts exactly the samples that it was assigned."""
        return self.samples == tuple(count_samples(self.ranges.get(peer, ())) for peer in self.contributors)

    def is_clipped_correctly(self, slack: float, max_norm: float) -> bool:
        """Return whether the clip factors follow from the norms, so that the leader did not choose them."""
        return self.clip_factors == clip_factors(self.norms, self.samples, slack, max_norm)


class ViewRecord(msgspec.Struct, frozen=True, tag="view", kw_only=True):
    """A membership change committed by the previous view. `removed` maps peers to reasons; `step` is the next step."""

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
        """Whether the record starts an epoch, which voids any later commits of the previous epoch."""
        return self.next.epoch > self.view // EPOCH_VIEWS


Record = StepRecord | ViewRecord

_encoder = msgspec.msgpack.Encoder(order="deterministic")


def count_samples(ranges: Ranges) -> int:
    """Return the number of samples in `ranges`."""
    return sum(max(0, stop - start) for start, stop in ranges)


def encode(record: Record) -> bytes:
    """Return the canonical encoding."""
    return _encoder.encode(record)


def digest(record: Record) -> bytes:
    """Return the SHA-256 of the canonical encoding."""
    return hashlib.sha256(encode(record)).digest()


def check_well_formed(record: Record) -> None:
    """Raise InvalidRecordError unless the record is valid in isolation."""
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
    """Build the first record of a log: view 1, which all its members must sign."""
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
    """Return whether the owners are one or more distinct members, with positive shares if any are given."""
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
    """Signed commitment to a contribution, made before sending it.

    `chunks` holds the chunk digests. `state` is the digest of the state it was computed from (empty if unknown). It is
    signed, so that a correct gradient of a planted or forked state cannot pass for a false gradient of the true one.
    The L2 `norm` is signed so that nobody else can have the contribution clipped. The `attachment` is the workload's.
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
        """The digest of the whole vector."""
        return combine(self.size, self.chunks)

    def message(self) -> bytes:
        """Return the signed bytes, which can be reconstructed from the step record."""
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
    """Return the bytes that `peer` signs to commit to a contribution."""
    return _encoder.encode(
        ("hydra-contribution/4", swarm, step, peer, incarnation, ranges, samples, digest, state, norm, attachment)
    )


def find_valid_signers(
    record: StepRecord, verify: Callable[[str, bytes, bytes], bool], *, allow_unknown_state: bool = False
) -> set[str]:
    """Return the contributors that signed what a well-formed record says about them, including its state.

    Args:
        verify: Checks a peer's signature, given the peer, the message and the signature.
        allow_unknown_state: Also accept contributions that name no state, for workloads that do not always know it.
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
