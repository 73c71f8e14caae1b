"""TLS 1.3 with self-signed certificates for the peer's identity key.

There is no certificate authority: the public key determines the peer ID, and TLS proves possession of the private key.
"""

import asyncio
import hashlib
import secrets
import socket
import ssl
import tempfile
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Self

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, PrivateFormat
from cryptography.x509.oid import NameOID

from hydra_node.p2p.dualstack import unmap_ipv4
from hydra_node.p2p.errors import WrongPeerError
from hydra_node.p2p.identity import Identity, PeerId, peer_id_of

# Certificates are checked by key, never by date, so that clock skew cannot partition the network.
_NOT_BEFORE = datetime(2000, 1, 1, tzinfo=UTC)
_LIFETIME = timedelta(days=365 * 1000)
_READ_BUFFER = 256 * 1024


@dataclass(frozen=True, slots=True)
class TlsStream:
    """Both directions of a TLS connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    @classmethod
    async def accept(cls, sock: socket.socket, context: ssl.SSLContext) -> Self:
        """Start TLS as the server of a connected socket. Raises OSError."""
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader(_READ_BUFFER)
        protocol = asyncio.StreamReaderProtocol(reader)
        transport, _ = await loop.connect_accepted_socket(lambda: protocol, sock, ssl=context)
        return cls(reader, asyncio.StreamWriter(transport, protocol, reader, loop))

    @classmethod
    async def connect(cls, sock: socket.socket, expected: PeerId) -> Self:
        """Start TLS as the client, and check that the server is `expected`. Raises OSError or WrongPeerError."""
        streams = await asyncio.open_connection(sock=sock, ssl=client_context(), server_hostname="", limit=_READ_BUFFER)
        tls = cls(*streams)
        try:
            _check_certificate(tls.certificate, expected)
        except WrongPeerError:
            tls.abort()
            raise
        return tls

    @property
    def host(self) -> str:
        """The remote IP address, or "" for a relayed connection."""
        name = self.writer.get_extra_info("peername")
        return unmap_ipv4(name[0]) if isinstance(name, tuple) else ""

    @property
    def certificate(self) -> bytes:
        """The remote certificate (DER), which is empty if none was presented."""
        try:
            return self.writer.get_extra_info("ssl_object").getpeercert(binary_form=True) or b""
        except ValueError:  # a fatal TLS error has followed the handshake
            return b""

    def abort(self) -> None:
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


def _check_certificate(certificate: bytes, expected: PeerId) -> None:
    try:
        key = x509.load_der_x509_certificate(certificate).public_key()
    except Exception as error:  # the library's errors for malformed input have no common base class
        raise WrongPeerError("the server's certificate is unreadable") from error
    if not isinstance(key, Ed25519PublicKey):
        raise WrongPeerError("the server's certificate has the wrong key type", expected="an Ed25519 key")
    found = peer_id_of(key.public_bytes_raw())
    if found != expected:
        raise WrongPeerError(f"another peer answered: {found}", expected=expected)


def server_context(identity: Identity, certificate: bytes) -> ssl.SSLContext:
    """Create a TLS 1.3 server context. Clients authenticate in the handshake above TLS."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # Disable session resumption, so that every connection proves possession of the key.
    context.num_tickets = 0
    password = secrets.token_bytes(32).hex().encode()
    key = identity.private_key().private_bytes(Encoding.PEM, PrivateFormat.PKCS8, BestAvailableEncryption(password))
    # ssl loads keys only from files, so the temporary file is encrypted with a one-time password.
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder) / "certificate.pem"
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
