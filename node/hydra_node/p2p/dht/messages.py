"""The wire messages of the DHT. Each is typed, limited in size, and fills one datagram.

    request     Ping, StoreRequest, FindRequest    carries a random 8-byte tag
    response    Response                           echoes the tag
    response    Signed(Response)                   the same, signed with the key that the node ID is derived from
    response    Retry                              demands an address validation cookie, see `rate_limit`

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
"""The most nodes that one DHT response lists."""
DOMAIN = "dht-answer/1"

Address = tuple[str, int]
Id = Annotated[bytes, msgspec.Meta(min_length=ID_SIZE, max_length=ID_SIZE)]
Tag = Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
Cookie = Annotated[bytes, msgspec.Meta(max_length=COOKIE_SIZE)]
Blob = Annotated[bytes, msgspec.Meta(max_length=MAX_DATAGRAM)]
Key = Annotated[bytes, msgspec.Meta(min_length=PUBLIC_KEY_SIZE, max_length=PUBLIC_KEY_SIZE)]
Signature = Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]

CLIENT_ID = bytes(ID_SIZE)
"""The all-zero node ID that a node puts in its DHT requests if others must not add it to their routing tables.

A node uses it when it cannot be reached, or runs only briefly.
"""


class Contact(msgspec.Struct, frozen=True, array_like=True):
    """A node of the DHT as other nodes know it: its 20-byte Kademlia ID, its IP address and its UDP port."""

    node_id: Id
    host: Annotated[str, msgspec.Meta(max_length=45)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]

    @property
    def address(self) -> Address:
        """The node's IP address and UDP port."""
        return self.host, self.port

    def distance(self, target: bytes) -> int:
        """Return Kademlia's XOR distance between this node's ID and `target`, which is a node ID or a hashed key."""
        return int.from_bytes(self.node_id) ^ int.from_bytes(target)


class Ping(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.ping"):
    """A DHT request that asks whether a node is alive. With `prove`, the response must be signed."""

    tag: Tag
    sender: Id
    prove: bool = True


class StoreRequest(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.store"):
    """A DHT request to store an encoded record. With `nodes`, it also asks for the known nodes closest to its key."""

    tag: Tag
    sender: Id
    record: Blob
    nodes: bool = False
    cookie: Cookie = b""
    prove: bool = True


class FindRequest(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.find"):
    """A DHT request for the known nodes closest to `target` and, with `records`, for the records stored there.

    These are Kademlia's FIND_NODE and FIND_VALUE. Records come in pages, ordered by publisher, and `after` is the last
    publisher of the previous page.
    """

    tag: Tag
    sender: Id
    target: Id
    records: bool
    after: Annotated[str, msgspec.Meta(max_length=64)] = ""
    cookie: Cookie = b""
    prove: bool = True


class Retry(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.retry"):
    """A DHT response that asks to resend the request with this cookie, to prove that its source is not forged."""

    tag: Tag
    cookie: Cookie


class Signed(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.signed"):
    """An encoded Response with the responder's public key and signature."""

    key: Key
    signature: Signature
    content: Blob


class Response(msgspec.Struct, frozen=True, array_like=True, tag="hydra1.answer"):
    """A DHT node's response to any request.

    Attributes:
        tag: The random tag of the request.
        sender: The responder's node ID.
        stored: Whether the record of a `StoreRequest` was accepted.
        nodes: The nodes that the responder knows closest to the target.
        records: One page of the encoded records at the target.
        more: Whether further pages follow after the last record's publisher.
    """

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
    """Decode a datagram of the DHT into a request or a response. Raises InvalidDatagramError."""
    if len(data) > MAX_DATAGRAM:
        raise InvalidDatagramError(f"datagram too large: {len(data)} bytes", expected=f"at most {MAX_DATAGRAM}")
    try:
        return _decoder.decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"malformed datagram: {error}") from error


def sign(identity: Identity, response: Response) -> Signed:
    """Sign a DHT response, which proves that its sender owns the node ID that it names."""
    content = encode(response)
    return Signed(identity.public_key, identity.sign(content, domain=DOMAIN), content)


def verify_response(signed: Signed, pending: Container[bytes]) -> Response:
    """Check the signature of a DHT response, and return the response inside.

    Raises:
        InvalidDatagramError: The response is malformed, its tag is not among those of the `pending` requests, or it was
            not signed by the owner of the node ID that it names.
    """
    try:
        peer_id = peer_id_of(signed.key)
        response = _response.decode(signed.content)
    except (InvalidPeerIdError, msgspec.DecodeError, RecursionError) as error:
        raise InvalidDatagramError(f"malformed response: {error}") from error
    # This cheap check comes first, so that a flood of unsolicited responses costs no signature verifications.
    if response.tag not in pending:
        raise InvalidDatagramError("unsolicited response")
    own = response.sender == node_id_of(peer_id)
    if not own or not verify(peer_id, signed.content, signed.signature, domain=DOMAIN):
        raise InvalidDatagramError("invalid response signature")
    return response
