"""What DHT nodes say to each other, one datagram each: typed and bounded.

    question    Ping, Store, Find     carries a tag of eight random bytes
    answer      Answer                repeats the tag
    answer      Signed(Answer)        the same, signed by the key that the node's id is made of
    answer      Retry                 "ask again with this cookie", see `guard`

Who asks an address for the first time wants the signature (`prove`); later the tag, which only that address has read,
shows that the same node answers.

Nothing is believed from a question, so it bears no signature: a record bears its publisher's own, and whoever asks
enters the table only by answering a question at its address.
"""

import hashlib
from collections.abc import Container
from typing import Annotated

import msgspec

from hydra_node.p2p.dht.lookup_state import ID_SIZE, Contact, Id
from hydra_node.p2p.errors import InvalidDatagramError, InvalidPeerIdError
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, SIGNATURE_SIZE, Identity, PeerId, peer_id_of, verify
from hydra_node.p2p.transport.rate_limit import COOKIE_SIZE

MAX_DATAGRAM = 8192
MAX_NODES = 16
"""How many nodes one answer names."""
DOMAIN = "dht-answer/1"

Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
Cookie = Annotated[bytes, msgspec.Meta(max_length=COOKIE_SIZE)]
Blob = Annotated[bytes, msgspec.Meta(max_length=MAX_DATAGRAM)]
Key = Annotated[bytes, msgspec.Meta(min_length=PUBLIC_KEY_SIZE, max_length=PUBLIC_KEY_SIZE)]
Signature = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]

UNLISTED = bytes(ID_SIZE)
"""The sender of a question that does not want to be known: others could not reach it."""


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.ping"):
    """Are you there?"""

    tag: Tag
    sender: Id
    prove: bool = True


class Store(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.store"):
    """Keep this record; and, if `nodes`, which do you know near it?"""

    tag: Tag
    sender: Id
    record: Blob
    nodes: bool = False
    cookie: Cookie = b""
    prove: bool = True


class Find(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.find"):
    """Which nodes do you know near `target`; and, if `records`, what do you hold there after publisher `after`?"""

    tag: Tag
    sender: Id
    target: Id
    records: bool
    after: Annotated[str, msgspec.Meta(max_length=64)] = ""
    cookie: Cookie = b""
    prove: bool = True


class Retry(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.retry"):
    """Ask again with this cookie, which shows that you are at your address."""

    tag: Tag
    cookie: Cookie


class Signed(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.signed"):
    """An encoded Answer under the key of the node that gives it."""

    key: Key
    signature: Signature
    content: Blob


class Answer(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.answer"):
    """The answer to any question. `more`: the records did not fit; ask again after the last one's publisher."""

    tag: Tag
    sender: Id
    stored: bool = False
    nodes: Annotated[list[Contact], msgspec.Meta(max_length=MAX_NODES)] = []
    records: Annotated[list[Blob], msgspec.Meta(max_length=64)] = []
    more: bool = False


Question = Ping | Store | Find
Datagram = Question | Retry | Signed | Answer

_decoder = msgspec.msgpack.Decoder(Datagram)
_answer = msgspec.msgpack.Decoder(Answer)
encode = msgspec.msgpack.Encoder().encode


def node_id_of(peer_id: PeerId) -> bytes:
    """The place of a peer in the DHT's key space: 20 bytes."""
    return hashlib.sha256(b"hydra-dht-node:" + peer_id.encode()).digest()[:ID_SIZE]


def decode(data: bytes) -> Datagram:
    """A datagram; raises InvalidDatagramError."""
    if len(data) > MAX_DATAGRAM:
        raise InvalidDatagramError(f"a datagram of {len(data)} bytes", expected=f"at most {MAX_DATAGRAM}")
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"a datagram that cannot be read: {error}") from error


def sign(identity: Identity, answer: Answer) -> Signed:
    """An answer as it travels."""
    content = encode(answer)
    return Signed(identity.public_key, identity.sign(content, domain=DOMAIN), content)


def open_answer(signed: Signed, asked: Container[bytes]) -> Answer:
    """What a node answers; raises InvalidDatagramError if its tag is not in `asked` or the key of its id did not sign it."""
    try:
        peer_id = peer_id_of(signed.key)
        answer = _answer.decode(signed.content)
    except (InvalidPeerIdError, msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"an answer that cannot be read: {error}") from error
    if answer.tag not in asked:
        raise InvalidDatagramError("an answer to no question")
    own = answer.sender == node_id_of(peer_id)
    if not own or not verify(peer_id, signed.content, signed.signature, domain=DOMAIN):
        raise InvalidDatagramError("an answer that its node did not sign")
    return answer
