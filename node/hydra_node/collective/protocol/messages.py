"""What members say to each other. A message is a small msgpack body and, for some, one raw payload.

The payload of a `Measured` message is a piece of a vector. It is hashed where it comes in, before the protocol sees it.
That of a `Packed` one is several buffers, which are sent one after the other from where they lie.
"""

import io
import struct
from collections.abc import Sequence
from typing import Annotated, Self

import msgspec
import numpy as np

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.protocol.log import Entry
from hydra_node.collective.protocol.record import Binding, Ranges, Record, StepRecord
from hydra_node.collective.tensor import vectors
from hydra_node.collective.tensor.codec import CODECS, Codec
from hydra_node.collective.tensor.packing import count_packed, pack, unpacked
from hydra_node.collective.tensor.piece import NOTHING, Piece, measure
from hydra_node.p2p.transport.frames import Buffer

Count = Annotated[int, msgspec.Meta(ge=0, lt=2**62)]
Square = Annotated[float, msgspec.Meta(ge=0)]
Name = Annotated[str, msgspec.Meta(max_length=128)]
Names = Annotated[tuple[Name, ...], msgspec.Meta(max_length=256)]


ANY_STEP = -1
EMPTY = memoryview(b"")
Buffers = tuple[memoryview, ...]


class _Message(msgspec.Struct, frozen=True, tag=True, kw_only=True):
    pass


class _Fenced(_Message, frozen=True, tag=True, kw_only=True):
    """Belongs to one attempt at one height of one view, and is refused elsewhere."""

    height: Count
    view: Count
    attempt: Count


# forming and catching up


class Hello(_Message, frozen=True, tag=True, kw_only=True):
    """`incarnation` of the sender looks for the swarm, or answers one whose vectors travel by another `codec`."""

    incarnation: Count
    codec: Name


class Genesis(_Message, frozen=True, tag=True, kw_only=True):
    """The first member proposes the first view."""

    record: Record


class GenesisVote(_Message, frozen=True, tag=True, kw_only=True):
    """A member of the first view agrees to it."""

    digest: bytes
    signature: bytes


class Welcome(_Message, frozen=True, tag=True, kw_only=True):
    """The swarm exists: its first entry."""

    entry: Entry


class Status(_Message, frozen=True, tag=True, kw_only=True):
    """Where the sender stands and what it lacks; also its sign of life.

    `promised` is the attempt it takes part in (-1: none). `shards` are the senders whose shards it lacks as an owner,
    `parts` the owners whose part of the result it lacks, `value` the digest of a record whose bytes it lacks.
    `ask` asks for the entries that the sender lacks, `follow` for those committed from now on; `ready` says that it has
    caught up and wants to be a member.
    """

    incarnation: Count
    genesis: bytes
    height: Count
    view: Count
    promised: int = -1
    shards: Names = ()
    parts: Names = ()
    value: bytes = b""
    voted: bool = False
    follow: bool = False
    ask: bool = False
    ready: bool = False


class Committed(_Message, frozen=True, tag=True, kw_only=True):
    """Committed entries in the payload; the sender's log reaches `height`."""

    height: Count
    payload: Buffers = ()


class Behind(_Message, frozen=True, tag=True, kw_only=True):
    """What the receiver lacks is kept no longer; it should ask for the state."""

    height: Count


class StateRequest(_Message, frozen=True, tag=True, kw_only=True):
    """Asks for the training state before `step`, if the receiver has it still, or at the newest border."""

    step: Annotated[int, msgspec.Meta(ge=-1, lt=2**62)] = ANY_STEP


class StateOffer(_Message, frozen=True, tag=True, kw_only=True):
    """The sender keeps the state before `step`, of `size` bytes; the payload proves that the log reaches it."""

    step: Count
    size: Count
    payload: Buffers = ()


class ChunkRequest(_Message, frozen=True, tag=True, kw_only=True):
    """Asks for the bytes from `start` to `stop` of the state before `step` that was offered."""

    step: Count
    start: Count
    stop: Count


class Chunk(_Message, frozen=True, tag=True, kw_only=True):
    """Bytes of the state before `step`, from `start` on."""

    step: Count
    start: Count
    payload: Buffers = ()


class Fetched(_Message, frozen=True, tag=True, kw_only=True):
    """The receiver need not keep the state before `step` for the sender any longer."""

    step: Count


class Leave(_Message, frozen=True, tag=True, kw_only=True):
    """The sender asks the leader for a view without it."""


# one height of the log


class Plan(_Fenced, frozen=True, tag=True, kw_only=True):
    """The leader opens an attempt at a step: who works on what, who owns shards."""

    step: Count
    participants: Names
    owners: Names
    ranges: dict[Name, Ranges]


class Shard(_Message, frozen=True, tag=True, kw_only=True, omit_defaults=True):
    """The sender's numbers from `start` on, which the receiver owns.

    They are signed for a step, so they are good in every attempt at it (`shelf`).
    """

    binding: Binding
    start: Count = 0
    payload: Piece = NOTHING

    @property
    def size(self) -> int:
        """Of the whole vector."""
        return self.binding.size


class Received(msgspec.Struct, frozen=True, array_like=True):
    """What an owner has of one sender: what it signed (`record.Binding`), its part of the squared norm, the digest
    of the state that the work began from, or a fault."""

    peer: Name
    samples: Count
    size: Count
    digest: bytes
    signature: bytes
    squared_norm: Square
    state: bytes
    fault: str = ""

    @classmethod
    def of(cls, binding: Binding, squared_norm: float, fault: str = "") -> Self:
        signed = (binding.peer, binding.samples, binding.size, binding.digest, binding.signature)
        return cls(*signed, squared_norm, binding.state, fault)


class Report(_Fenced, frozen=True, tag=True, kw_only=True):
    """An owner tells the leader what it has; anyone tells how its own work went."""

    received: Annotated[tuple[Received, ...], msgspec.Meta(max_length=256)]
    state_digest: bytes
    telemetry: Telemetry | None = None


class Decide(_Fenced, frozen=True, tag=True, kw_only=True):
    """The proposer's value: a step still without its result, one with it (taken over from earlier votes), or a view."""

    record: Record


class Part(_Fenced, frozen=True, tag=True, kw_only=True, omit_defaults=True):
    """What `owner` summed by a `recipe`: the numbers from `start` on of a vector of `size`.

    An `unfinished` sum lacks the contributions of later groups (`layout`).
    """

    owner: Name
    recipe: bytes
    start: Count
    size: Count
    unfinished: bool = False
    payload: Piece = NOTHING


class Vote(_Fenced, frozen=True, tag=True, kw_only=True):
    """The sender holds all of the record's result and votes for it."""

    digest: bytes
    signature: bytes


class Prepare(_Fenced, frozen=True, tag=True, kw_only=True):
    """A proposer asks for promises to refuse every earlier attempt."""


class Promise(_Fenced, frozen=True, tag=True, kw_only=True):
    """The sender refuses earlier attempts. `voted` is the newest record that it voted for at this height, if any."""

    voted_attempt: int = -1
    voted: Record | None = None
    step: int = -1
    ranges: dict[Name, Ranges] | None = None


class Value(_Fenced, frozen=True, tag=True, kw_only=True, omit_defaults=True):
    """A step that somebody voted for, with its result, for one who lacks it."""

    record: StepRecord
    payload: Piece = NOTHING

    @property
    def size(self) -> int:
        """Of the result."""
        return self.record.size


Message = (
    Hello
    | Genesis
    | GenesisVote
    | Welcome
    | Status
    | Committed
    | Behind
    | StateRequest
    | StateOffer
    | ChunkRequest
    | Chunk
    | Fetched
    | Leave
    | Plan
    | Shard
    | Report
    | Decide
    | Part
    | Vote
    | Prepare
    | Promise
    | Value
)
Fenced = Plan | Report | Decide | Part | Vote | Prepare | Promise | Value
Packed = Committed | StateOffer | Chunk
Measured = Shard | Part | Value

_encoder = msgspec.msgpack.Encoder(order="deterministic")
_decoder = msgspec.msgpack.Decoder(Message)
_entries = msgspec.msgpack.Decoder(list[tuple[Entry, Count]])
_LENGTH = struct.Struct(">Q")


def form(message: Measured, codec: Codec) -> Codec:
    """How a message's numbers travel: an unfinished sum is not on the codec's grid yet, so it keeps all its bits."""
    return CODECS["fp32"] if isinstance(message, Part) and message.unfinished else codec


def encode(message: Message, codec: Codec) -> tuple[bytes, Buffers]:
    """(body, payload); the payload is no copy unless the codec makes one."""
    if isinstance(message, Measured):
        bare = msgspec.structs.replace(message, payload=NOTHING)
        return _encoder.encode(bare), (pack(message.payload.numbers, message.size, form(message, codec)),)
    if isinstance(message, Packed):
        return _encoder.encode(msgspec.structs.replace(message, payload=())), message.payload
    return _encoder.encode(message), ()


def decode_body(body: bytes) -> Message:
    """Reads a message whose payload is still to come; raises MalformedMessageError."""
    try:
        message: Message = _decoder.decode(body)
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"a message cannot be read: {error}") from error
    return message


def decode(body: bytes, payload: bytes | bytearray | memoryview, codec: Codec) -> Message:
    """Reads a message and hashes its payload; raises MalformedMessageError."""
    message = decode_body(body)
    if isinstance(message, Measured):
        codec = form(message, codec)
        numbers = np.empty(count_packed(len(payload), message.size, codec), vectors.DTYPE)
        source = io.BytesIO(payload)
        fill = unpacked(source.readinto, codec)
        measured = measure(numbers, message.size, fill, norms=isinstance(message, Shard))
        return msgspec.structs.replace(message, payload=measured)
    if isinstance(message, Packed):
        return msgspec.structs.replace(message, payload=(memoryview(payload),))
    if payload:
        raise MalformedMessageError(f"{type(message).__name__} carries a payload")
    return message


def pack_entries(entries: Sequence[Entry]) -> Buffers:
    """The payload of Committed and StateOffer: the entries' records and proofs, then the bytes of each result."""
    bare = [(Entry(entry.record, entry.certificate), len(entry.result)) for entry in entries]
    head = _encoder.encode(bare)
    # what follows is numbers, which are used where they arrive
    filling = b"\0" * (-len(head) % _LENGTH.size)
    first = memoryview(_LENGTH.pack(len(head)) + head + filling)
    return (first, *(entry.result for entry in entries if len(entry.result)))


def unpack_entries(payload: Buffers) -> list[Entry]:
    """Raises MalformedMessageError."""
    return _unpack(payload)[0]


def pack_state(proof: Sequence[Entry], state: Buffer) -> Buffers:
    """What is kept of a training: a state after the proof of its place."""
    return (*pack_entries(proof), memoryview(state))


def unpack_state(payload: Buffers) -> tuple[list[Entry], memoryview]:
    """Raises MalformedMessageError."""
    return _unpack(payload)


def _unpack(payload: Buffers) -> tuple[list[Entry], memoryview]:
    """The entries, whose results are no copies, and what comes after them."""
    data = payload[0] if len(payload) == 1 else memoryview(b"".join(payload))
    head = int.from_bytes(data[: _LENGTH.size])
    try:
        told = _entries.decode(data[_LENGTH.size : _LENGTH.size + head])
    except msgspec.DecodeError as error:
        raise MalformedMessageError(f"committed entries cannot be read: {error}") from error
    entries = []
    at = _LENGTH.size + head + -head % _LENGTH.size
    for entry, length in told:
        entries.append(Entry(entry.record, entry.certificate, data[at : at + length]))
        at += length
    if at > len(data):
        raise MalformedMessageError(f"committed entries of {at} bytes in a payload of {len(data)}")
    return entries, data[at:]
