"""DHT wire messages: typed, size-limited, one per datagram.

    request     Ping, StoreRequest, FindRequest     carries a random 8-byte tag
    response    Response              echoes the tag
    response    Signed(Response)      the same, signed with the key that the node ID is derived from
    response    Retry                 demands an address validation cookie, see `rate_limit`

The first request to an address asks for a signature (`prove`). After that the tag, which only that address has seen,
authenticates responses. Requests are unsigned because nothing in them is trusted: records carry their publisher's
signature, and a requester enters the routing table only after responding at its own address.
"""

import hashlib
from collections.abc import Container
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import InvalidDatagramError, InvalidPeerIdError
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, SIGNATURE_SIZE, Identity, PeerId, peer_id_of, verify
from hydra_node.p2p.transport.rate_limit import COOKIE_SIZE

ID_SIZE = 20
MAX_DATAGRAM = 8192
MAX_NODES = 16
"""Maximum contacts per response."""
DOMAIN = "dht-answer/1"

Address = tuple[str, int]
Id = Annotated[bytes, msgspec.Meta(min_length=ID_SIZE, max_length=ID_SIZE)]
Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
Cookie = Annotated[bytes, msgspec.Meta(max_length=COOKIE_SIZE)]
Blob = Annotated[bytes, msgspec.Meta(max_length=MAX_DATAGRAM)]
Key = Annotated[bytes, msgspec.Meta(min_length=PUBLIC_KEY_SIZE, max_length=PUBLIC_KEY_SIZE)]
Signature = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]

CLIENT_ID = bytes(ID_SIZE)
"""Sender ID of a node in client mode, which is unreachable and must stay out of routing tables."""


class Contact(msgspec.Struct, frozen=True, array_like=True):
    """A DHT node and its UDP address; `node_id` has 20 bytes."""

    node_id: Id
    host: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    @property
    def address(self) -> Address:
        return self.host, self.port

    def distance(self, target: bytes) -> int:
        """Return the XOR distance to `target`."""
        return int.from_bytes(self.node_id) ^ int.from_bytes(target)


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.ping"):
    """Kademlia PING."""

    tag: Tag
    sender: Id
    prove: bool = True


class StoreRequest(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.store"):
    """Kademlia STORE. With `nodes`, also requests the contacts closest to the record."""

    tag: Tag
    sender: Id
    record: Blob
    nodes: bool = False
    cookie: Cookie = b""
    prove: bool = True


class FindRequest(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.find"):
    """Kademlia FIND_NODE or, with `records`, FIND_VALUE for the publishers that sort after `after`."""

    tag: Tag
    sender: Id
    target: Id
    records: bool
    after: Annotated[str, msgspec.Meta(max_length=64)] = ""
    cookie: Cookie = b""
    prove: bool = True


class Retry(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.retry"):
    """An instruction to resend the request with this cookie, which validates the source address."""

    tag: Tag
    cookie: Cookie


class Signed(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.signed"):
    """An encoded Response with the responder's public key and signature."""

    key: Key
    signature: Signature
    content: Blob


class Response(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.answer"):
    """The response to any request. If `more` is set, request the next page after the last record's publisher."""

    tag: Tag
    sender: Id
    stored: bool = False
    nodes: Annotated[list[Contact], msgspec.Meta(max_length=MAX_NODES)] = []
    records: Annotated[list[Blob], msgspec.Meta(max_length=64)] = []
    more: bool = False


Request = Ping | StoreRequest | FindRequest
Datagram = Request | Retry | Signed | Response

_decoder = msgspec.msgpack.Decoder(Datagram)
_response = msgspec.msgpack.Decoder(Response)
encode = msgspec.msgpack.Encoder().encode


def node_id_of(peer_id: PeerId) -> bytes:
    """Return a peer's 20-byte Kademlia node ID."""
    return hashlib.sha256(b"hydra-dht-node:" + peer_id.encode()).digest()[:ID_SIZE]


def decode(data: bytes) -> Datagram:
    """Decode a datagram. Raises InvalidDatagramError."""
    if len(data) > MAX_DATAGRAM:
        raise InvalidDatagramError(f"datagram too large: {len(data)} bytes", expected=f"at most {MAX_DATAGRAM}")
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"malformed datagram: {error}") from error


def sign(identity: Identity, response: Response) -> Signed:
    content = encode(response)
    return Signed(identity.public_key, identity.sign(content, domain=DOMAIN), content)


def verify_response(signed: Signed, pending: Container[bytes]) -> Response:
    """Unwrap a response. Raises InvalidDatagramError unless its tag is in `pending` and its sender signed it."""
    try:
        peer_id = peer_id_of(signed.key)
        response = _response.decode(signed.content)
    except (InvalidPeerIdError, msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"malformed response: {error}") from error
    if response.tag not in pending:
        raise InvalidDatagramError("unsolicited response")
    own = response.sender == node_id_of(peer_id)
    if not own or not verify(peer_id, signed.content, signed.signature, domain=DOMAIN):
        raise InvalidDatagramError("invalid response signature")
    return response
