"""Mutual authentication on a new TLS connection.

    server -> client   Challenge(nonce, incarnation)
    client -> server   Proof(peer ID, incarnation, addresses, signature)
    server -> client   HandshakeResult

TLS authenticates the server's key, which the client compares with the expected peer ID. The client then signs the
server's certificate fingerprint and fresh nonce. This binds the proof to one connection and one server, preventing
replay and man-in-the-middle attacks. `incarnation` is random per run and tells a restart from a simultaneous dial.
"""

import asyncio
from collections.abc import Sequence
from typing import Annotated, TypeVar

import msgspec

from hydra_node.p2p.address import MAX_ADDRESS_TEXT, PeerAddress
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    InvalidAddressError,
    NotAdmittedError,
    PeerError,
)
from hydra_node.p2p.identity import SIGNATURE_SIZE, Identity, PeerId, verify
from hydra_node.p2p.transport.frames import decode_body
from hydra_node.p2p.transport.peerstore import MAX_ADDRESSES
from hydra_node.p2p.transport.tls import TlsStream

DOMAIN = "handshake/1"
NONCE_SIZE = 32
INCARNATION_SIZE = 16
MAX_MESSAGE = 4096
_LENGTH_SIZE = 4

Incarnation = Annotated[bytes, msgspec.Meta(min_length=INCARNATION_SIZE, max_length=INCARNATION_SIZE)]
AddressText = Annotated[str, msgspec.Meta(max_length=MAX_ADDRESS_TEXT)]


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """The server's nonce for the client to sign."""

    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_SIZE, max_length=NONCE_SIZE)]
    incarnation: Incarnation


class Proof(msgspec.Struct, frozen=True, array_like=True):
    """The client's peer ID, listen addresses and signature of the challenge."""

    peer_id: Annotated[str, msgspec.Meta(max_length=64)]
    incarnation: Incarnation
    addresses: Annotated[list[AddressText], msgspec.Meta(max_length=MAX_ADDRESSES)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]


class HandshakeResult(msgspec.Struct, frozen=True, array_like=True):
    """The server's response: empty on success, otherwise the error's class name and message."""

    refusal: str = ""
    text: str = ""


class DuplicateConnectionError(HandshakeFailedError):
    """Both peers dialed simultaneously, and the other connection won the tie-break."""


Part = TypeVar("Part", Challenge, Proof, HandshakeResult)


def statement(server: bytes, nonce: bytes, incarnation: bytes) -> bytes:
    """Return the bytes a client signs. `server` is the certificate fingerprint; all parts have fixed sizes."""
    return server + nonce + incarnation


def prove(
    identity: Identity, server: bytes, nonce: bytes, incarnation: bytes, addresses: Sequence[PeerAddress]
) -> Proof:
    signature = identity.sign(statement(server, nonce, incarnation), domain=DOMAIN)
    return Proof(identity.peer_id, incarnation, [str(a) for a in addresses[:MAX_ADDRESSES]], signature)


def check(proof: Proof, server: bytes, nonce: bytes) -> tuple[PeerId, list[PeerAddress]]:
    """Verify a proof and return the client's peer ID and advertised addresses. Raises HandshakeFailedError."""
    if not verify(proof.peer_id, statement(server, nonce, proof.incarnation), proof.signature, domain=DOMAIN):
        raise HandshakeFailedError("the client's signature is invalid for this connection")
    peer_id = PeerId(proof.peer_id)
    try:
        addresses = [PeerAddress.parse(text) for text in proof.addresses]
    except InvalidAddressError as error:
        raise HandshakeFailedError(f"the client advertised an invalid address: {error.what}") from error
    if any(address.peer_id != peer_id for address in addresses):
        raise HandshakeFailedError("the client advertised another peer's address")
    return peer_id, addresses


def refusal_of(error: PeerError) -> HandshakeResult:
    return HandshakeResult(type(error).__name__, error.what)


def refusal_error(result: HandshakeResult, peer_id: PeerId) -> HandshakeFailedError:
    kinds = {kind.__name__: kind for kind in (DuplicateConnectionError, NotAdmittedError)}
    kind = kinds.get(result.refusal, HandshakeFailedError)
    return kind(f"peer {peer_id} refused the connection: {result.text[:256]}")


def write(tls: TlsStream, part: Part) -> None:
    """Send a handshake message, preceded by its length."""
    data = msgspec.msgpack.encode(part)
    if tls.writer.is_closing():
        raise HandshakeFailedError("the connection closed")
    tls.writer.write(len(data).to_bytes(_LENGTH_SIZE) + data)


async def read(tls: TlsStream, kind: type[Part]) -> Part:
    """Receive a handshake message. Raises PeerError or OSError."""
    try:
        length = int.from_bytes(await tls.reader.readexactly(_LENGTH_SIZE))
        if length > MAX_MESSAGE:
            raise HandshakeFailedError("the other side speaks another protocol")
        return decode_body(kind, await tls.reader.readexactly(length))
    except asyncio.IncompleteReadError as error:
        raise HandshakeFailedError("the connection closed") from error
