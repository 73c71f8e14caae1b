"""Mutual authentication on a new TLS link.

    server -> client   Challenge(nonce, incarnation)
    client -> server   Proof(peer ID, incarnation, addresses, signature)
    server -> client   HandshakeResult

TLS authenticates the server's key, which the client compares with the expected peer ID. The client then signs the
server's certificate fingerprint and fresh nonce. This binds the proof to one connection and one server, preventing
replay and man-in-the-middle attacks. `incarnation` is random per run and tells a restart from a simultaneous dial.
"""

import asyncio
import secrets
from collections.abc import Callable, Sequence
from typing import Annotated, TypeVar

import msgspec

from hydra_node.p2p.address import MAX_ADDRESS_TEXT, PeerAddress
from hydra_node.p2p.errors import (
    HandshakeFailedError,
    InvalidAddressError,
    NotAdmittedError,
    PeerError,
    UnsupportedVersionError,
    WrongPeerError,
)
from hydra_node.p2p.identity import SIGNATURE_SIZE, Identity, PeerId, verify
from hydra_node.p2p.transport.frames import MessageReceived
from hydra_node.p2p.transport.link import Link
from hydra_node.p2p.transport.tls import fingerprint, peer_of_certificate

PROTOCOL = "hydra/handshake/1"
DOMAIN = "handshake/1"
NONCE_SIZE = 32
INCARNATION_SIZE = 16
MAX_ADDRESSES = 8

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


_challenge = msgspec.msgpack.Decoder(Challenge)
_proof = msgspec.msgpack.Decoder(Proof)
_result = msgspec.msgpack.Decoder(HandshakeResult)
_encode = msgspec.msgpack.encode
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


class ServerHandshake:
    """Server side of the handshake. `accept` takes over the link, or raises to reject the client."""

    def __init__(
        self,
        server: bytes,
        *,
        incarnation: bytes,
        accept: Callable[[Link, PeerId, bytes, list[PeerAddress]], None],
        done: Callable[[], None],
        timeout: float,
    ) -> None:
        self._server = server
        self._incarnation = incarnation
        self._accept = accept
        self._done = done
        self._timeout = timeout
        self._nonce = secrets.token_bytes(NONCE_SIZE)
        self._timer: asyncio.TimerHandle | None = None

    def on_ready(self, link: Link) -> None:
        """Send the challenge and start the timeout."""
        late = HandshakeFailedError("the client did not authenticate", expected=f"within {self._timeout:g} s")
        self._timer = asyncio.get_running_loop().call_later(self._timeout, link.fail, late)
        link.send_body(PROTOCOL, _encode(Challenge(self._nonce, self._incarnation)))

    def on_message(self, link: Link, event: MessageReceived) -> None:
        """Verify the proof and, on success, pass the link to its next handler."""
        proof = _read(_proof, event)
        try:
            peer_id, addresses = check(proof, self._server, self._nonce)
            self._accept(link, peer_id, proof.incarnation, addresses)
        except PeerError as error:
            link.send_body(PROTOCOL, _encode(refusal_of(error)))
            # The client closes after reading the result; the timer aborts the link if it does not.
            link.close()
            return
        link.send_body(PROTOCOL, _encode(HandshakeResult()))
        self._finish()

    def on_reset(self, stream: int) -> None:
        """Do nothing: no streams are open during the handshake."""

    def on_closed(self, reason: PeerError) -> None:
        self._finish()

    def _finish(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._done()


class ClientHandshake:
    """Client side of the handshake. `result` resolves once `establish` has taken over the link, or with the error."""

    def __init__(
        self,
        identity: Identity,
        *,
        expected: PeerId,
        incarnation: bytes,
        addresses: Sequence[PeerAddress],
        commit: Callable[[], None],
        establish: Callable[[Link, bytes], None],
    ) -> None:
        self._identity = identity
        self._expected = expected
        self._incarnation = incarnation
        self._addresses = addresses
        self._commit = commit
        self._establish = establish
        self._server = b""
        self._server_incarnation: bytes | None = None
        self.result: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    def on_ready(self, link: Link) -> None:
        """Check the server's key against the expected peer ID."""
        certificate = link.certificate()
        found = peer_of_certificate(certificate)
        if found != self._expected:
            raise WrongPeerError(f"another peer answered: {found}", expected=self._expected)
        assert certificate is not None
        self._server = fingerprint(certificate)

    def on_message(self, link: Link, event: MessageReceived) -> None:
        """Handle the challenge, then the result."""
        if self._server_incarnation is None:
            challenge = _read(_challenge, event)
            self._server_incarnation = challenge.incarnation
            self._commit()
            proof = prove(self._identity, self._server, challenge.nonce, self._incarnation, self._addresses)
            link.send_body(PROTOCOL, _encode(proof))
            return
        result = _read(_result, event)
        if result.refusal:
            raise refusal_error(result, self._expected)
        self._establish(link, self._server_incarnation)
        if not self.result.done():
            self.result.set_result(None)

    def on_reset(self, stream: int) -> None:
        """Do nothing: no streams are open during the handshake."""

    def on_closed(self, reason: PeerError) -> None:
        if not self.result.done():
            failure = reason if isinstance(reason, HandshakeFailedError) else HandshakeFailedError(reason.what)
            self.result.set_exception(failure)


def _read(decoder: msgspec.msgpack.Decoder[Part], event: MessageReceived) -> Part:
    """Decode a handshake message. Raises HandshakeFailedError or UnsupportedVersionError."""
    if event.head.protocol != PROTOCOL:
        raise UnsupportedVersionError(f"unsupported handshake protocol {event.head.protocol!r}", expected=PROTOCOL)
    try:
        return decoder.decode(event.head.body)
    except (msgspec.DecodeError, RecursionError) as error:
        raise HandshakeFailedError(f"malformed handshake message: {error}") from error
