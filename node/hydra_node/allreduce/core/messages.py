"""Wire messages: a small msgpack body and an optional raw payload.

A `VectorMessage` carries a vector slice, which is hashed on receipt before the protocol sees it. A `BytesMessage`
carries buffers that are sent in sequence without copying.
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
"""The most bytes of a message body in a frame's header. The rest is for the transport's own fields."""
MAX_LONG_BODY = 512 * 1024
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
    """Announces a peer looking for the swarm."""

    incarnation: Count


class Genesis(_Message, frozen=True, kw_only=True):
    """Proposes the first view of a swarm, or of an epoch in quorum recovery."""

    record: Record


class GenesisVote(_Message, frozen=True, kw_only=True):
    """Supports a `Genesis` proposal."""

    digest: bytes
    signature: bytes = b""  # not needed for a takeover


class Welcome(_Message, frozen=True, kw_only=True):
    """Announces an existing swarm by its genesis entry."""

    entry: Entry


class Status(_Message, frozen=True, kw_only=True, omit_defaults=True):
    """A heartbeat: the sender's position in the log, and what it is missing.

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
    """Committed entries in the payload; the sender's log reaches `height`."""

    height: Count
    payload: Buffers = ()


class Behind(_Message, frozen=True, kw_only=True):
    """The entries that the receiver needs were compacted; it must request a snapshot."""

    height: Count


class StateRequest(_Message, frozen=True, kw_only=True):
    """Requests a snapshot of the latest state."""


class StateOffer(_Message, frozen=True, kw_only=True):
    """Offers a `size`-byte snapshot of the state before `step`; the payload proves its commit point."""

    step: Count
    size: Count
    payload: Buffers = ()


class ChunkRequest(_Message, frozen=True, kw_only=True):
    """Requests bytes `start` to `stop` of an offered snapshot."""

    step: Count
    start: Count
    stop: Count


class Chunk(_Message, frozen=True, kw_only=True):
    """Snapshot bytes at offset `start`."""

    step: Count
    start: Count
    payload: Buffers = ()


class StateRelease(_Message, frozen=True, kw_only=True):
    """Releases the sender's hold on the snapshot before `step`."""

    step: Count


class Leave(_Message, frozen=True, kw_only=True):
    """The sender has stopped computing, and asks for a view without it. It names no peer, so it cannot be forged."""


# consensus on one slot


class StepPlan(_Fenced, frozen=True, kw_only=True):
    """The leader starts an attempt at a step by assigning samples and shard owners.

    `shares` are as in `StepRecord`. `gather_seconds` is the expected duration of the all-gather, or 0 if unknown.
    """

    step: Count
    participants: Names
    owners: Names
    ranges: dict[Name, Ranges]
    shares: tuple[int, ...] = ()
    gather_seconds: Seconds = 0.0


class Resend(_Fenced, frozen=True, kw_only=True):
    """Asks the proposer for this attempt's lost `Accept`, and for its `StepPlan` if `plan` is set."""

    plan: bool


class Shard(_Message, frozen=True, kw_only=True, omit_defaults=True):
    """Reduce-scatter: a contribution slice at offset `start`, sent to its owner. Valid in every attempt at the step.

    A `relayed` one comes from the leader, and replaces what the owner has reported in the current attempt.
    """

    commitment: Commitment
    start: Count = 0
    relayed: bool = False
    payload: VectorSlice = EMPTY_SLICE

    @property
    def size(self) -> int:
        """Number of elements in the full vector."""
        return self.commitment.size


class Computed(_Fenced, frozen=True, kw_only=True):
    """Tells the leader, which times the members, that the sender has finished the contribution with this `digest`."""

    digest: ShortBytes


class ContributionRequest(_Fenced, frozen=True, kw_only=True):
    """The leader asks for a whole contribution, because an owner has omitted or rejected it."""


class ShardAck(_Message, frozen=True, kw_only=True):
    """The sender's `incarnation` holds elements `start` to `stop` of the contribution with this `signature`."""

    incarnation: Count
    signature: bytes
    start: Count
    stop: Count


class ShardReceipt(msgspec.Struct, frozen=True, array_like=True):
    """An owner's summary of a received shard: `Commitment` fields, the shard's squared norm and any fault."""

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
        signed = (commitment.peer, commitment.samples, commitment.size, commitment.digest, commitment.signature)
        return cls(*signed, squared_norm, commitment.state, commitment.norm, fault, commitment.attachment)


class Report(_Fenced, frozen=True, kw_only=True):
    """Sends the leader a member's telemetry and, if it is an owner, its shard receipts."""

    received: Annotated[tuple[ShardReceipt, ...], msgspec.Meta(max_length=256)]
    state_digest: ShortBytes
    telemetry: Telemetry | None = None


class Accept(_Fenced, frozen=True, kw_only=True):
    """Paxos phase 2a. Proposes a new step (result pending), a previously accepted step (with result) or a view."""

    record: Record


class ResultPart(_Fenced, frozen=True, kw_only=True, omit_defaults=True):
    """All-gather: the shard reduced by `owner` under `spec_id`, at offset `start` of a vector of `size` elements.

    The owner's `signature` covers `reduction.sum_message`, so any member may relay a part.
    """

    owner: Name
    spec_id: bytes
    start: Count
    size: Count
    signature: bytes = b""
    payload: VectorSlice = EMPTY_SLICE


class RecordVote(_Fenced, frozen=True, kw_only=True):
    """Paxos phase 2b. The sender holds the record's full result and accepts the record."""

    digest: bytes
    signature: bytes


class Prepare(_Fenced, frozen=True, kw_only=True):
    """Paxos phase 1a. Requests promises to reject all earlier attempts."""


class Promise(_Fenced, frozen=True, kw_only=True):
    """Paxos phase 1b. `voted` is the latest record that the sender accepted at this height, if any."""

    voted_attempt: int = -1
    voted: Record | None = None
    step: int = -1
    ranges: dict[Name, Ranges] | None = None


class StagedResult(_Fenced, frozen=True, kw_only=True, omit_defaults=True):
    """An accepted step and its result, retransmitted on request."""

    record: StepRecord
    payload: VectorSlice = EMPTY_SLICE

    @property
    def size(self) -> int:
        """Number of elements in the result."""
        return self.record.size

    @property
    def start(self) -> int:
        """Offset of the payload in the result."""
        return 0


class LongBody(_Message, frozen=True, kw_only=True):
    """Replaces a body that exceeds a frame's header. The payload begins with the `length` bytes of that body."""

    length: Annotated[int, msgspec.Meta(ge=0, le=MAX_LONG_BODY)]


FormationMessage = Hello | Genesis | GenesisVote | Welcome
CatchUpMessage = CommittedEntries | Behind | StateRequest | StateOffer | ChunkRequest | Chunk | StateRelease
Fenced = (
    StepPlan
    | Resend
    | Computed
    | ContributionRequest
    | Report
    | Accept
    | ResultPart
    | RecordVote
    | Prepare
    | Promise
    | StagedResult
)
Message = FormationMessage | CatchUpMessage | Fenced | Status | Leave | Shard | ShardAck
BytesMessage = CommittedEntries | StateOffer | Chunk
VectorMessage = Shard | ResultPart | StagedResult

_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Message | LongBody)
_entry = msgspec.msgpack.Decoder(tuple[Entry, Count])
_LENGTH = struct.Struct(">Q")


def encode(message: Message, codec: Codec) -> tuple[bytes, Buffers]:
    """Serialize a message as (body, payload). The payload is copied only if the codec requires it.

    Raises:
        FrameTooLargeError: It repeats oversized data from another peer, and receivers would blame its sender.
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
    """Decode a message without its payload, or raise MalformedMessageError.

    Args:
        size: Bytes in the payload.
        read_into: Fills a buffer with the next bytes of the payload.

    Returns:
        The message, and the number of bytes that were read from the payload.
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
    """Decode a message and hash its payload, or raise MalformedMessageError."""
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
    """Serialize entries for `CommittedEntries` or `StateOffer`.

    Their number comes first. Each then has a length, a header with its record and commit proof, and its packed result.
    Headers are encoded one by one, so that a receiver can stop at the first that is invalid.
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
    """Return as many of the first entries as one `CommittedEntries` may hold, which is at least one."""
    headers = (_encoder.encode((Entry(each.record, each.commit_proof), 2**62)) for each in entries)
    fitting = itertools.takewhile(lambda size: size <= MAX_LONG_BODY, itertools.accumulate(map(len, headers)))
    return entries[: max(1, len(list(fitting)))]


def _pack_result(entry: Entry) -> memoryview:
    record = entry.record
    if not isinstance(record, StepRecord) or not entry.result:
        return entry.result
    return pack(vectors.from_bytes(entry.result), record.size, CODECS[record.codec])


def unpack_result(entry: Entry) -> Entry:
    """Return an entry with its packed result as float32, in place if it was sent so; raise MalformedMessageError."""
    record = entry.record
    if not isinstance(record, StepRecord) or not entry.result:
        return entry
    if record.codec not in CODECS:
        raise MalformedMessageError(f"unknown codec {record.codec[:32]!r} in a committed entry")
    return replace(entry, result=vectors.raw(VectorFormat(record.size, CODECS[record.codec]).unpack(entry.result)))


def unpack_entries(payload: Buffers) -> list[Entry]:
    """Decode the output of `pack_entries` for one batch, or raise MalformedMessageError."""
    return [unpack_result(entry) for entry, _ in read_entries(payload, MAX_LONG_BODY)]


def pack_state(proof: Sequence[Entry], *state: Buffer) -> Buffers:
    """Serialize a checkpoint: the proof of its commit point, then the state."""
    return (*pack_entries(proof), *(memoryview(part) for part in state))


def unpack_state(payload: Buffers) -> tuple[list[Entry], memoryview]:
    """Return the entries and the trailing state bytes as views, or raise MalformedMessageError."""
    data = _joined(payload)
    found = list(read_entries((data,)))
    end = found[-1][1] if found else _LENGTH.size
    return [unpack_result(entry) for entry, _ in found], data[end:]


def read_entries(payload: Buffers, max_header_bytes: float = math.inf) -> Iterator[tuple[Entry, int]]:
    """Decode the output of `pack_entries` lazily.

    Yields:
        Each entry, whose result is still packed, and the offset in the payload at which the entry ends.

    Raises:
        MalformedMessageError: The payload is malformed, or the headers together exceed `max_header_bytes`.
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
