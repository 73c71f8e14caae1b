"""How two peers encrypt a new connection and prove their identities to each other.

    server -> client   Challenge(nonce, incarnation, the client's observed address, time)
    client -> server   Proof(peer ID, incarnation, addresses, signature, the connection to resume, pass)
    server -> client   HandshakeResult(refusal or pass)

TLS authenticates the server's key, which the client compares with the expected peer ID. The client then signs the
server's certificate fingerprint and fresh nonce. This binds the proof to one connection and one server, preventing
replay and man-in-the-middle attacks. `incarnation` is random per run and tells a restart from a simultaneous dial.

Each side names its release. Later releases may only append fields with defaults, so that any two can still connect.

There is no certificate authority: the public key determines the peer ID, and TLS proves possession of the private key.
"""

import asyncio
import hashlib
import secrets
import socket
import ssl
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Self

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from cryptography.x509.oid import NameOID

from hydra_node.p2p.address import MAX_ADDRESS_TEXT, Endpoint, PeerAddress, unmap_ipv4
from hydra_node.p2p.admission import PASS_SIZE
from hydra_node.p2p.errors import HandshakeFailedError, InvalidAddressError, NotAdmittedError, PeerError, WrongPeerError
from hydra_node.p2p.identity import SIGNATURE_SIZE, Identity, PeerId, peer_id_of, verify
from hydra_node.p2p.transport.frames import decode_body
from hydra_node.p2p.transport.peerstore import MAX_ADDRESSES
from hydra_node.system import filesystem, release

# Certificates are checked by key, never by date, so that clock skew cannot partition the network.
_NOT_BEFORE = datetime(2000, 1, 1, tzinfo=UTC)
_LIFETIME = timedelta(days=365 * 1000)
_READ_BUFFER = 256 * 1024


@dataclass(frozen=True, slots=True)
class TlsStream:
    """The asyncio reader and writer of a TLS connection.

    `relay` is the peer that forwards it, or None if it is direct.
    """

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter
    relay: PeerId | None

    @classmethod
    async def accept(cls, sock: socket.socket, context: ssl.SSLContext, relay: PeerId | None = None) -> Self:
        """Start TLS as the server of a connected socket. Raises OSError."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(_READ_BUFFER)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock, ssl=context)
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop), relay)

    @classmethod
    async def connect(cls, sock: socket.socket, expected: PeerId | None, relay: PeerId | None = None) -> Self:
        """Start TLS as the client of a connected socket, and check that the server has the key of the peer `expected`.

        If `expected` is None, any peer is accepted. Raises OSError, or WrongPeerError if another peer answers.
        """
        streams = await asyncio.open_connection(sock=sock, ssl=client_context(), server_hostname="", limit=_READ_BUFFER)
        tls = cls(*streams, relay)
        try:
            found = tls.peer_id
            if expected is not None and found != expected:
                raise WrongPeerError(f"another peer answered: {found}", expected=expected)
        except WrongPeerError:
            tls.abort()
            raise
        return tls

    @property
    def remote(self) -> Endpoint | None:
        """The remote address, or None for a relayed or closed connection."""
        name = self.writer.get_extra_info("peername")
        # A circuit ends in a socket pair. On Windows that is a TCP connection, and a stranger would pass for 127.0.0.1.
        if self.relay is not None or not name:
            return None
        return Endpoint(unmap_ipv4(name[0]), name[1])

    @property
    def host(self) -> str:
        """The remote IP address, or "" for a relayed connection."""
        remote = self.remote
        return remote.host if remote else ""

    @property
    def peer_id(self) -> PeerId:
        """The ID of the peer that this client has reached. Raises WrongPeerError if its certificate is not a peer's."""
        return _owner_of(self.certificate)

    @property
    def certificate(self) -> bytes:
        """The remote certificate (DER), which is empty if none was presented."""
        try:
            return self.writer.get_extra_info("ssl_object").getpeercert(binary_form=True) or b""
        except ValueError:  # a fatal TLS error has followed the handshake
            return b""

    @property
    def protocol(self) -> str | None:
        """The protocol that the client has chosen with ALPN. Peers choose none."""
        chosen: str | None = self.writer.get_extra_info("ssl_object").selected_alpn_protocol()
        return chosen

    def abort(self) -> None:
        """Close the connection at once, and discard whatever has not been sent."""
        self.writer.transport.abort()


def make_certificate(identity: Identity) -> bytes:
    """Return a self-signed certificate (DER) for the identity key."""
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, identity.peer_id)])
    builder = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(identity.private_key().public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(_NOT_BEFORE)
        .not_valid_after(_NOT_BEFORE + _LIFETIME)
    )
    return builder.sign(identity.private_key(), algorithm=None).public_bytes(Encoding.DER)


def fingerprint(certificate: bytes) -> bytes:
    """Return the SHA-256 of a certificate (DER), which a client signs to bind its proof to the server."""
    return hashlib.sha256(certificate).digest()


def _owner_of(certificate: bytes) -> PeerId:
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
    except Exception as error:  # the library's errors for malformed input have no common base class
        raise WrongPeerError("the server's certificate is unreadable") from error
    if not isinstance(key, Ed25519PublicKey):
        raise WrongPeerError("the server's certificate has the wrong key type", expected="an Ed25519 key")
    return peer_id_of(key.public_bytes_raw())


def server_context(identity: Identity, certificate: bytes) -> ssl.SSLContext:
    """Create a TLS 1.3 server context. Clients authenticate in the handshake above TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Disable session resumption, so that every connection proves possession of the key.
    context.num_tickets = 0
    password = secrets.token_bytes(32).hex().encode()
    key = identity.private_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    # ssl loads keys only from files, so the temporary file is encrypted with a one-time password.
    with filesystem.scratch_folder("hydra-") as folder:
        path = folder / "certificate.pem"
        path.touch(mode=0o600)
        path.write_bytes(key + ssl.DER_cert_to_PEM_cert(certificate).encode())
        context.load_cert_chain(path, password=password)
    return context


def client_context() -> ssl.SSLContext:
    """Create a TLS 1.3 client context. It accepts any certificate; `TlsStream.connect` checks the key."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


DOMAIN = "handshake/1"
NONCE_SIZE = 32
INCARNATION_SIZE = 16
MAX_MESSAGE = 4096
_LENGTH_SIZE = 4

Incarnation = Annotated[bytes, msgspec.Meta(min_length=INCARNATION_SIZE, max_length=INCARNATION_SIZE)]
AddressText = Annotated[str, msgspec.Meta(max_length=MAX_ADDRESS_TEXT)]
Release = Annotated[str, msgspec.Meta(max_length=64)]
Pass = Annotated[bytes, msgspec.Meta(max_length=PASS_SIZE)]
"""A member's signature by which a peer shows that it belongs to a hosted network. It is empty on any other network."""


class Challenge(msgspec.Struct, frozen=True, array_like=True):
    """The first message of the handshake between two peers, which the dialed peer (the server) sends.

    Attributes:
        nonce: Random bytes for the client to sign.
        incarnation: Random bytes that identify the server's running process.
        observed: The address from which the server sees the client, or None through a relay.
        time: The server's Unix time.
        release: The server's version of Hydra.
    """

    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_SIZE, max_length=NONCE_SIZE)]
    incarnation: Incarnation
    observed: Endpoint | None
    time: int
    release: Release = ""


class Proof(msgspec.Struct, frozen=True, array_like=True):
    """The second message of the handshake between two peers, in which the client (the dialer) proves its identity.

    Attributes:
        peer_id: The client's peer ID.
        incarnation: Random bytes that identify the client's running process.
        addresses: The multiaddrs at which the client listens.
        signature: The client's signature of the server's certificate and nonce.
        resumes: To continue a relayed connection on this stream, the nonce with which that connection began.
        release: The client's version of Hydra.
        member_pass: On a hosted network, a member's signature of the client's peer ID.
    """

    peer_id: Annotated[str, msgspec.Meta(max_length=64)]
    incarnation: Incarnation
    addresses: Annotated[list[AddressText], msgspec.Meta(max_length=MAX_ADDRESSES)]
    signature: Annotated[bytes, msgspec.Meta(min_length=SIGNATURE_SIZE, max_length=SIGNATURE_SIZE)]
    resumes: Annotated[bytes, msgspec.Meta(max_length=NONCE_SIZE)] = b""
    release: Release = ""
    member_pass: Pass = b""


class HandshakeResult(msgspec.Struct, frozen=True, array_like=True):
    """The last message of the handshake between two peers, in which the dialed peer accepts or refuses the connection.

    Attributes:
        refusal: The class name of the error, or "" if the connection is accepted.
        text: The error's message.
        member_pass: On a hosted network, a member's signature of the dialed peer's ID.
    """

    refusal: str = ""
    text: str = ""
    member_pass: Pass = b""


class DuplicateConnectionError(HandshakeFailedError):
    """Both peers dialed simultaneously, and the other connection won the tie-break."""


def statement(server: bytes, nonce: bytes, incarnation: bytes) -> bytes:
    """Return the bytes that a dialing peer signs in the handshake, which bind its signature to one connection.

    Args:
        server: The fingerprint of the dialed peer's TLS certificate.
        nonce: The random bytes that the dialed peer has sent as its challenge.
        incarnation: The random bytes that identify the dialing peer's running process.
    """
    # All parts have fixed sizes, so their concatenation is unambiguous.
    return server + nonce + incarnation


def prove(
    identity: Identity, server: bytes, nonce: bytes, incarnation: bytes, addresses: Sequence[PeerAddress]
) -> Proof:
    """Return the handshake message with which a dialing peer proves that it owns `identity`.

    Args:
        identity: The dialing peer's key pair.
        server: The fingerprint of the dialed peer's certificate.
        nonce: The nonce of that peer's challenge.
        incarnation: The random bytes that identify this process.
        addresses: The addresses to advertise.
    """
    signature = identity.sign(statement(server, nonce, incarnation), domain=DOMAIN)
    texts = [str(address) for address in addresses[:MAX_ADDRESSES]]
    return Proof(identity.peer_id, incarnation, texts, signature, release=release.current())


def check(proof: Proof, server: bytes, nonce: bytes) -> tuple[PeerId, list[PeerAddress]]:
    """Verify a dialing peer's handshake message, and return its peer ID and the addresses that it advertises.

    Args:
        proof: The dialing peer's message.
        server: The fingerprint of this node's TLS certificate.
        nonce: The random bytes that this node has sent for the peer to sign.

    Raises:
        HandshakeFailedError: The signature is invalid, or an address is malformed or belongs to another peer.
    """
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
    """Return the handshake message that tells a dialing peer why its connection is refused."""
    return HandshakeResult(type(error).__name__, error.what)


def refusal_error(result: HandshakeResult, peer_id: PeerId) -> HandshakeFailedError:
    """Return the exception to raise for the handshake message in which the peer `peer_id` has refused a connection."""
    kinds = {kind.__name__: kind for kind in (DuplicateConnectionError, NotAdmittedError)}
    kind = kinds.get(result.refusal, HandshakeFailedError)
    return kind(f"peer {peer_id} refused the connection: {result.text[:256]}")


def write[Part: (Challenge, Proof, HandshakeResult)](tls: TlsStream, part: Part) -> None:
    """Send a handshake message, preceded by its length."""
    data = msgspec.msgpack.encode(part)
    if tls.writer.is_closing():
        raise HandshakeFailedError("the connection closed")
    tls.writer.write(len(data).to_bytes(_LENGTH_SIZE) + data)


async def read[Part: (Challenge, Proof, HandshakeResult)](tls: TlsStream, kind: type[Part]) -> Part:
    """Receive a handshake message. Raises PeerError or OSError."""
    try:
        length = int.from_bytes(await tls.reader.readexactly(_LENGTH_SIZE))
        if length > MAX_MESSAGE:
            raise HandshakeFailedError("the other side speaks another protocol")
        return decode_body(kind, await tls.reader.readexactly(length))
    except asyncio.IncompleteReadError as error:
        raise HandshakeFailedError("the connection closed") from error
