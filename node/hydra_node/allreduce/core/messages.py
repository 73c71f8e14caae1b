"""The messages that the peers of an all-reduce exchange, and their encoding as a msgpack body with a raw payload.

A `VectorMessage` carries a slice of a vector, which is hashed on receipt before the protocol sees it. A `BytesMessage`
carries buffers that are sent in sequence without copying. A `Fenced` message is valid only for one position of the log
and one Paxos ballot.
"""

import io
import itertools
import math
import struct
from collections.abc import Callable, Iterator, Sequence
from typing import Annotated, Self

import msgspec
import numpy as np
from msgspec.structs import replace

from hydra_node.allreduce.core.log import Entry
from hydra_node.allreduce.core.record import (
    Commitment,
    Count,
    Ranges,
    Record,
    ShortBytes,
    StepRecord,
)
from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import (
    CODECS,
    EMPTY_SLICE,
    Codec,
    VectorFormat,
    VectorSlice,
    count_packed,
    hash_slice,
    make_unpacker,
    pack,
)
from hydra_node.batching.telemetry import MAX_SECONDS, Telemetry
from hydra_node.p2p.errors import FrameTooLargeError
from hydra_node.p2p.transport.frames import MAX_HEADER, Buffer

Square = Annotated[float, msgspec.Meta(ge=0)]
Seconds = Annotated[float, msgspec.Meta(ge=0, le=MAX_SECONDS)]
Name = Annotated[str, msgspec.Meta(max_length=128)]
Names = Annotated[tuple[Name, ...], msgspec.Meta(max_length=256)]


MAX_BODY = MAX_HEADER - 1024
"""The most bytes of a message body that fit into a transport frame's header, beside the transport's own fields."""
MAX_LONG_BODY = 512 * 1024
"""The most bytes of any message body. A body that does not fit into the frame's header travels in the payload."""
Buffers = tuple[memoryview, ...]


class _Message(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    pass


class _Fenced(_Message, frozen=True, kw_only=True):
    """A message that is valid only for one height, view and attempt."""

    height: Count
    view: Count
    attempt: Count


# bootstrap and catch-up


class Hello(_Message, frozen=True, kw_only=True):
    """Message: the sender is looking for the swarm. Its `incarnation` increases with each restart of its process."""

    incarnation: Count


class Genesis(_Message, frozen=True, kw_only=True):
    """Message: proposes the first members of a new swarm, or the restart of a swarm that has lost its majority."""

    record: Record


class GenesisVote(_Message, frozen=True, kw_only=True):
    """Message: agrees to the founding or restart of a swarm that was proposed in the record with this `digest`."""

    digest: bytes
    signature: bytes = b""  # not needed for a takeover


class Welcome(_Message, frozen=True, kw_only=True):
    """Message: tells a peer that the swarm exists, by sending the first entry of its log."""

    entry: Entry


class Status(_Message, frozen=True, kw_only=True, omit_defaults=True):
    """Message: a heartbeat, which gives the sender's position in the swarm's log and says what it is missing.

    It follows the sender's plan, report and proposal on the same connection. A receiver that lacks one of those
    therefore knows that it is lost, and not merely slow.
    """

    incarnation: Count
    genesis: bytes
    height: Count
    view: Count
    # The latest attempts that the sender has promised, has the plan of, has reported in, and has the proposal of.
    promised: int = -1
    planned: int = -1
    reported: int = -1
    proposed: int = -1
    parts: Names = ()  # the owners whose parts are overdue
    value: bytes = b""  # the digest of a record whose result is wanted
    ask: bool = False  # requests the entries from `height`
    follow: bool = False  # subscribes to new entries
    ready: bool = False  # requests admission to the view
    pause: bool = False  # asks the leader not to begin a step until the sender has caught up
    ping: bool = False  # requests a status from a peer that would otherwise send none
    down: Names = ()  # the members that a leader considers down
    pace: Seconds = 0.0  # the measured time to send one vector


class CommittedEntries(_Message, frozen=True, kw_only=True):
    """Message: committed log entries for a peer that is behind, packed in the payload.

    The sender has `height` entries.
    """

    height: Count
    payload: Buffers = ()


class Behind(_Message, frozen=True, kw_only=True):
    """Message: the receiver is too far behind to catch up by log entries, and must request a snapshot of the state."""

    height: Count


class StateRequest(_Message, frozen=True, kw_only=True):
    """Message: asks a member for a snapshot of its latest training state."""


class StateOffer(_Message, frozen=True, kw_only=True):
    """Message: offers a snapshot of the training state before `step`, which has `size` bytes.

    The payload holds the log entries that prove the snapshot's position in the log.
    """

    step: Count
    size: Count
    payload: Buffers = ()


class ChunkRequest(_Message, frozen=True, kw_only=True):
    """Message: asks for bytes `start` to `stop` of the offered snapshot of the training state before `step`."""

    step: Count
    start: Count
    stop: Count


class Chunk(_Message, frozen=True, kw_only=True):
    """Message: carries bytes of the snapshot of the training state before `step`, from the offset `start` on."""

    step: Count
    start: Count
    payload: Buffers = ()


class StateRelease(_Message, frozen=True, kw_only=True):
    """Message: the sender no longer needs the snapshot of the state before `step`, so the receiver may free it."""

    step: Count


class Leave(_Message, frozen=True, kw_only=True):
    """Message: the sender has stopped computing, and asks to be removed from the swarm.

    It names no peer, so nobody can send it on another's behalf.
    """


# consensus on one slot


class StepPlan(_Fenced, frozen=True, kw_only=True):
    """Message: the leader starts an attempt at a step, and says who computes which samples and sums which slice.

    Attributes:
        step: The training step.
        participants: The members from which a gradient is expected.
        owners: The members that each sum one slice of the gradients, in the order of the slices.
        ranges: The sample positions that each member computes.
        shares: The relative size of each owner's slice. If empty, all are equal.
        gather_seconds: The expected time for sending the summed slices to all members, or 0 if unknown.
    """

    step: Count
    participants: Names
    owners: Names
    ranges: dict[Name, Ranges]
    shares: tuple[int, ...] = ()
    gather_seconds: Seconds = 0.0


class Resend(_Fenced, frozen=True, kw_only=True):
    """Message: asks the proposer to send its proposed record again, and also its `StepPlan` if `plan` is set."""

    plan: bool


class Shard(_Message, frozen=True, kw_only=True, omit_defaults=True):
    """Message: a slice of one member's gradient, from the element `start` on, for the member that sums that slice.

    This is the reduce-scatter phase. The message is valid in every attempt at the step. A `relayed` one comes from the
    leader, and replaces what the receiver has reported in the current attempt.
    """

    commitment: Commitment
    start: Count = 0
    relayed: bool = False
    payload: VectorSlice = EMPTY_SLICE

    @property
    def size(self) -> int:
        """The number of elements in the sender's whole gradient. This message carries only one slice of it."""
        return self.commitment.size


class Computed(_Fenced, frozen=True, kw_only=True):
    """Message: tells the leader, which times the members, that the sender has the gradient with this `digest`."""

    digest: ShortBytes


class ContributionRequest(_Fenced, frozen=True, kw_only=True):
    """Message: the leader asks a member for its whole gradient, because another omitted or rejected a slice of it."""


class ShardAck(_Message, frozen=True, kw_only=True):
    """Message: acknowledges the elements `start` to `stop` of the gradient whose commitment has this `signature`.

    `incarnation` identifies the sender's process, since a restarted member has lost what it received.
    """

    incarnation: Count
    signature: bytes
    start: Count
    stop: Count


class ShardReceipt(msgspec.Struct, frozen=True, array_like=True):
    """A member's statement to the leader about one gradient slice that it has received in order to sum it.

    It repeats the signed fields of the gradient's `Commitment`, and adds the slice's `squared_norm` and its `fault`,
    which is the reason to reject the gradient or an empty string.
    """

    peer: Name
    samples: Count
    size: Count
    digest: ShortBytes
    signature: ShortBytes
    squared_norm: Square
    state: ShortBytes
    norm: float
    fault: str = ""
    attachment: ShortBytes = b""

    @classmethod
    def of(cls, commitment: Commitment, squared_norm: float, fault: str = "") -> Self:
        """Return the receipt for a slice of the gradient that `commitment` describes, given its norm and fault."""
        signed = (commitment.peer, commitment.samples, commitment.size, commitment.digest, commitment.signature)
        return cls(*signed, squared_norm, commitment.state, commitment.norm, fault, commitment.attachment)


class Report(_Fenced, frozen=True, kw_only=True):
    """Message: tells the leader which gradient slices the sender has received, its state's digest, and its timings."""

    received: Annotated[tuple[ShardReceipt, ...], msgspec.Meta(max_length=256)]
    state_digest: ShortBytes
    telemetry: Telemetry | None = None


class Accept(_Fenced, frozen=True, kw_only=True):
    """Message: asks the members to vote for a log record (Paxos phase 2a).

    The record is a new step whose result is still to be summed, a step from an earlier attempt with its result's
    digest, or a change of members.
    """

    record: Record


class ResultPart(_Fenced, frozen=True, kw_only=True, omit_defaults=True):
    """Message: the slice of the averaged gradient that `owner` has summed. This is the all-gather phase.

    The slice begins at the element `start` of a vector of `size` elements, and `spec_id` identifies its inputs. The
    owner's `signature` covers `reduction.sum_message`, so any member may relay it.
    """

    owner: Name
    spec_id: bytes
    start: Count
    size: Count
    signature: bytes = b""
    payload: VectorSlice = EMPTY_SLICE


class RecordVote(_Fenced, frozen=True, kw_only=True):
    """Message: a signed vote for the log record with this `digest`, whose result the sender has (Paxos phase 2b)."""

    digest: bytes
    signature: bytes


class Prepare(_Fenced, frozen=True, kw_only=True):
    """Message: a new proposer asks the members to promise that they reject all earlier ballots (Paxos phase 1a)."""


class Promise(_Fenced, frozen=True, kw_only=True):
    """Message: the sender promises to reject earlier ballots, in response to `Prepare` (Paxos phase 1b).

    Attributes:
        voted_attempt: The ballot of the sender's latest vote at this log position, or -1.
        voted: The record of that vote, if any.
        step: The next training step.
        ranges: The samples that an earlier leader assigned in that step, if known, so that no gradient is wasted.
    """

    voted_attempt: int = -1
    voted: Record | None = None
    step: int = -1
    ranges: dict[Name, Ranges] | None = None


class StagedResult(_Fenced, frozen=True, kw_only=True, omit_defaults=True):
    """Message: a proposed step's record with its whole averaged gradient, for a member that has asked for them."""

    record: StepRecord
    payload: VectorSlice = EMPTY_SLICE

    @property
    def size(self) -> int:
        """The number of elements in the step's averaged gradient."""
        return self.record.size

    @property
    def start(self) -> int:
        """The index of the payload's first element in the result.

        It is always 0, since the payload is the whole result.
        """
        return 0


class LongBody(_Message, frozen=True, kw_only=True):
    """Stands in for a message body that is too large for a frame's header.

    The payload begins with its `length` bytes.
    """

    length: Annotated[int, msgspec.Meta(ge=0, le=MAX_LONG_BODY)]


FormationMessage = Hello | Genesis | GenesisVote | Welcome
CatchUpMessage = CommittedEntries | Behind | StateRequest | StateOffer | ChunkRequest | Chunk | StateRelease
PaxosMessage = Prepare | Promise | Accept | RecordVote
Fenced = PaxosMessage | StepPlan | Resend | Computed | ContributionRequest | Report | ResultPart | StagedResult
Message = FormationMessage | CatchUpMessage | Fenced | Status | Leave | Shard | ShardAck
BytesMessage = CommittedEntries | StateOffer | Chunk
VectorMessage = Shard | ResultPart | StagedResult

_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Message | LongBody)
_entry = msgspec.msgpack.Decoder(tuple[Entry, Count])
_LENGTH = struct.Struct(">Q")


def encode(message: Message, codec: Codec) -> tuple[bytes, Buffers]:
    """Serialize an all-reduce message for the network. A vector in it is copied only if the `codec` compresses it.

    Returns:
        The body for the frame's header, and the buffers of the payload.

    Raises:
        FrameTooLargeError: The message repeats oversized data from another peer, and receivers would blame its sender.
    """
    body, payload = _encode(message, codec)
    if len(body) > MAX_LONG_BODY:
        raise FrameTooLargeError(
            f"a {type(message).__name__} has {len(body)} bytes", expected=f"at most {MAX_LONG_BODY}"
        )
    if len(body) <= MAX_BODY:
        return body, payload
    return _encoder.encode(LongBody(length=len(body))), (memoryview(body), *payload)


def _encode(message: Message, codec: Codec) -> tuple[bytes, Buffers]:
    if isinstance(message, VectorMessage):
        bare = replace(message, payload=EMPTY_SLICE)
        return _encoder.encode(bare), (pack(message.payload.values, message.size, codec),)
    if isinstance(message, BytesMessage):
        return _encoder.encode(replace(message, payload=())), message.payload
    return _encoder.encode(message), ()


def decode_body(body: bytes, size: int, read_into: Callable[[memoryview], object]) -> tuple[Message, int]:
    """Decode an all-reduce message without the vector or bytes that it carries, so that those can be streamed.

    Args:
        body: The bytes from the frame's header.
        size: The number of bytes in the frame's payload.
        read_into: Fills a buffer with the next bytes of the payload. It is called only for a `LongBody`.

    Returns:
        The message, and the number of bytes that were read from the payload.

    Raises:
        MalformedMessageError: The bytes are no valid message.
    """
    try:
        message: Message | LongBody = _decoder.decode(body)
        long = bytearray(min(size, message.length) if isinstance(message, LongBody) else 0)
        if long:
            read_into(memoryview(long))
            message = _decoder.decode(long)
    except (msgspec.DecodeError, RecursionError) as error:
        raise MalformedMessageError(f"cannot decode message: {error}") from error
    if isinstance(message, LongBody):
        raise MalformedMessageError("a long message body is empty or nested")
    return message, len(long)


def decode(body: bytes, payload: bytes | bytearray | memoryview, codec: Codec) -> Message:
    """Decode a whole all-reduce message, and hash the vector in it if there is one. Raises MalformedMessageError."""
    message, used = decode_body(body, len(payload), lambda out: io.BytesIO(payload).readinto(out))
    payload = memoryview(payload)[used:]
    if isinstance(message, VectorMessage):
        values = np.empty(count_packed(len(payload), message.start, message.size, codec), vectors.DTYPE)
        fill = make_unpacker(io.BytesIO(payload).readinto, codec)
        measured = hash_slice(values, message.size, fill)
        return replace(message, payload=measured)
    if isinstance(message, BytesMessage):
        return replace(message, payload=(memoryview(payload),))
    if payload:
        raise MalformedMessageError(f"unexpected payload in a {type(message).__name__} message")
    return message


def pack_entries(entries: Sequence[Entry]) -> Buffers:
    """Serialize log entries with their results, for a peer that catches up or for a file.

    The number of entries comes first. Each then has a length, a header with its record and commit proof, and its result
    in the step's wire format. Headers are encoded one by one, so that a receiver can stop at the first that is invalid.
    """
    buffers = [memoryview(_LENGTH.pack(len(entries)))]
    for entry in entries:
        result = _pack_result(entry)
        header = _encoder.encode((Entry(entry.record, entry.commit_proof), len(result)))
        # Align the results, which the receiver uses in place.
        buffers += [memoryview(_LENGTH.pack(len(header)) + header + _padding(len(header))), result]
        buffers.append(memoryview(_padding(len(result))))
    return tuple(buffer for buffer in buffers if len(buffer))


def _padding(size: int) -> bytes:
    return bytes(-size % _LENGTH.size)


def first_batch(entries: Sequence[Entry]) -> Sequence[Entry]:
    """Return as many of the first log entries as fit into one `CommittedEntries` message, but at least one."""
    headers = (_encoder.encode((Entry(each.record, each.commit_proof), 2**62)) for each in entries)
    fitting = itertools.takewhile(lambda size: size <= MAX_LONG_BODY, itertools.accumulate(map(len, headers)))
    return entries[: max(1, len(list(fitting)))]


def _pack_result(entry: Entry) -> memoryview:
    record = entry.record
    if not isinstance(record, StepRecord) or not entry.result:
        return entry.result
    return pack(vectors.from_bytes(entry.result), record.size, CODECS[record.codec])


def unpack_result(entry: Entry) -> Entry:
    """Convert a log entry's result from its wire format to float32 bytes. An uncompressed result is not copied.

    Raises:
        MalformedMessageError: The result does not fit the size or the codec that the record names.
    """
    record = entry.record
    if not isinstance(record, StepRecord) or not entry.result:
        return entry
    if record.codec not in CODECS:
        raise MalformedMessageError(f"unknown codec {record.codec[:32]!r} in a committed entry")
    return replace(entry, result=vectors.raw(VectorFormat(record.size, CODECS[record.codec]).unpack(entry.result)))


def unpack_entries(payload: Buffers) -> list[Entry]:
    """Decode one batch of log entries that `pack_entries` has serialized. Raises MalformedMessageError."""
    return [unpack_result(entry) for entry, _ in read_entries(payload, MAX_LONG_BODY)]


def pack_state(proof: Sequence[Entry], *state: Buffer) -> Buffers:
    """Serialize a checkpoint of a member: the log entries that prove its position, and then the training state."""
    return (*pack_entries(proof), *(memoryview(part) for part in state))


def unpack_state(payload: Buffers) -> tuple[list[Entry], memoryview]:
    """Split a checkpoint from `pack_state` into its log entries and a view of the training state's bytes.

    Raises:
        MalformedMessageError: The entries cannot be decoded.
    """
    data = _joined(payload)
    found = list(read_entries((data,)))
    end = found[-1][1] if found else _LENGTH.size
    return [unpack_result(entry) for entry, _ in found], data[end:]


def read_entries(payload: Buffers, max_header_bytes: float = math.inf) -> Iterator[tuple[Entry, int]]:
    """Decode the log entries that `pack_entries` has serialized one by one, without unpacking their results.

    Yields:
        Each entry, whose result is still in its wire format, and the offset in the payload at which the entry ends.

    Raises:
        MalformedMessageError: The payload is malformed, or the entries' headers together exceed `max_header_bytes`.
    """
    data = _joined(payload)
    end = _LENGTH.size
    for _ in range(int.from_bytes(data[:end])):
        header_start = end + _LENGTH.size
        header_size = int.from_bytes(data[end:header_start])
        if header_size > min(max_header_bytes, MAX_LONG_BODY):
            raise MalformedMessageError("the records of committed entries are too large")
        max_header_bytes -= header_size
        try:
            entry, result_size = _entry.decode(data[header_start : header_start + header_size])
        except (msgspec.DecodeError, RecursionError) as error:
            raise MalformedMessageError(f"cannot decode committed entries: {error}") from error
        start = header_start + header_size + len(_padding(header_size))
        end = start + result_size + len(_padding(result_size))
        if end > len(data):
            raise MalformedMessageError(f"committed entries need {end} bytes, but the payload has {len(data)}")
        yield replace(entry, result=data[start : start + result_size]), end


def _joined(payload: Buffers) -> memoryview:
    return payload[0] if len(payload) == 1 else memoryview(b"".join(payload))
