"""HTTPS to a server that is known by its public key, without a certificate authority.

A signed challenge would not do: an impostor could have the true host sign it, and then answer everything else itself.
TLS ties the proof to the connection, so whoever forwards it can neither read nor change a request or an answer.
"""

import ssl
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from requests.adapters import HTTPAdapter
from urllib3 import HTTPSConnectionPool
from urllib3.connection import HTTPSConnection


class _PinnedConnection(HTTPSConnection):
    def __init__(self, *args: Any, host_key: bytes, **options: Any) -> None:
        super().__init__(*args, **options)
        self._host_key = Ed25519PublicKey.from_public_bytes(host_key)

    def connect(self) -> None:
        super().connect()
        assert isinstance(self.sock, ssl.SSLSocket)
        certificate = self.sock.getpeercert(binary_form=True) or b""
        try:
            presented = x509.load_der_x509_certificate(certificate).public_key()
        except Exception as error:  # the library's errors for malformed input have no common base class
            raise ssl.SSLError("the server's certificate is unreadable") from error
        if presented != self._host_key:
            raise ssl.SSLError("the server has another key")
        self.is_verified = True


class _PinnedPool(HTTPSConnectionPool):
    ConnectionCls = _PinnedConnection


class PinnedAdapter(HTTPAdapter):
    """Sends every request to one server, after it has proven that it holds `host_key`."""

    def __init__(self, host: str, port: int | None, host_key: bytes, idle_connections: int) -> None:
        super().__init__()
        self._pool = _PinnedPool(
            host,
            port,
            maxsize=idle_connections,
            cert_reqs=ssl.CERT_NONE,
            ssl_context=_context_without_authorities(),
            host_key=host_key,
        )

    def get_connection_with_tls_context(self, *_args: Any, **_options: Any) -> HTTPSConnectionPool:
        return self._pool

    def cert_verify(self, *_args: Any, **_options: Any) -> None:
        """Leave the check to the connection. The base class would ask for an authority's signature."""


def _context_without_authorities() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    return context
