"""A member's connections to the chain of a hosted network: TLS to the host's key, a greeting, and then JSON-RPC.

There is no certificate authority, since the link names the key. A signed challenge would not do: an impostor could have
the true host sign it, and then answer everything else itself. TLS ties the proof to the connection, so whoever forwards
it can neither read nor change a request or an answer.
"""

import contextlib
import errno
import selectors
import socket
import ssl
import threading
import time
import weakref
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from http import HTTPStatus

import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from hydra_node.chain.rpc import greeting
from hydra_node.chain.rpc.errors import NoResponseError
from hydra_node.chain.rpc.greeting import Application, Greeting, GreetingReply, NotAMemberError
from hydra_node.chain.rpc.hosted_url import MAX_ADDRESSES, HostAccess, is_proxy, join_address, split_address
from hydra_node.chain.rpc.transport import IDLE_CONNECTIONS, MIN_BYTES_PER_SECOND, RpcEndpoint
from hydra_node.system import autostart

MAX_IDLE_SECONDS = 30.0
"""The longest time for which a connection to a network's host may lie unused and still be reused, in seconds.

After that, a router may have dropped the connection without telling either side.
"""
MAX_RESPONSE_BYTES = 4 * 2**20
"""The largest response that is accepted from a network's host, which is several times what an honest host sends.

A limit is needed because anybody can become a user's host, by sending them a link to join.
"""
_READ_BYTES = 2**16


@dataclass(frozen=True, slots=True)
class GreetedConnection:
    """An open TLS `connection` to a network's host, with the `address` that worked and its handshake `reply`."""

    address: str
    reply: GreetingReply
    connection: ssl.SSLSocket


def greet_host(access: HostAccess, timeout: float, application: Application | None = None) -> GreetedConnection:
    """Connect to a network's host, send it this member's secret, and return the open connection with the host's reply.

    Args:
        access: The host's key and addresses, which are tried in order, and the member's secret.
        timeout: The seconds to wait for each address.
        application: A request to become a member, if this machine is not one yet.

    Raises:
        NoResponseError: No address answered. A refusal is no error here, but is part of the reply.
    """
    failures = {}
    for address in _addresses_to_try(access):
        try:
            with contextlib.ExitStack() as on_failure:
                connection = on_failure.enter_context(connect(address, access.host_key, timeout))
                message = msgspec.json.encode(Greeting(access.secret, application))
                answer = _exchange(connection, message, timeout, greeting.MAX_GREETING_BYTES)
                reply = msgspec.json.decode(answer, type=GreetingReply)
                on_failure.pop_all()
                return GreetedConnection(address, reply, connection)
        except (OSError, ValueError, RecursionError, msgspec.DecodeError) as error:
            failures[address] = error
    reasons = "; ".join(f"{address}: {describe_failure(error)}" for address, error in failures.items())
    timed_out = any(isinstance(error, TimeoutError) for error in failures.values())
    raise NoResponseError(reasons, arrived=False, timed_out=timed_out)


def _addresses_to_try(access: HostAccess) -> Iterator[str]:
    """Yield the known addresses. Only when all of them have failed, search the local network for a new one."""
    yield from access.addresses
    if not all(each.startswith("127.") for each in access.addresses):
        from hydra_node.system.routes import mdns

        found = (join_address(host, port) for host, port in mdns.search(access.host_key))
        yield from (each for each in found if each not in access.addresses)


def with_first(addresses: Sequence[str], first: str) -> tuple[str, ...]:
    """Return a host's `addresses` with `first` at the front, so that the address that last worked is tried first."""
    return tuple(dict.fromkeys([first, *addresses]))[:MAX_ADDRESSES]


class HostEndpoint(RpcEndpoint):
    """Sends JSON-RPC requests to the chain of a hosted network, over a pool of TLS connections to its host.

    Besides the usual errors, a request raises NotAMemberError if the host does not admit this machine.
    """

    max_json_values = 40_000  # a host answers with at most 1,500 logs of about 16 values, or with one block's

    def __init__(self, access: HostAccess) -> None:
        super().__init__(f"the host {access.addresses[0]}")
        self._access = access
        self._latest_address = access.addresses[0]
        self._idle: deque[tuple[ssl.SSLSocket, float]] = deque()  # with the time of the last use, latest last
        self._lock = threading.Lock()
        weakref.finalize(self, _close_all, self._idle)

    def _post(self, body: str, timeout: float) -> tuple[int, bytes]:
        connection = self._take_idle() or self._open(timeout)
        try:
            response = _exchange(connection, body.encode(), timeout, MAX_RESPONSE_BYTES)
        except BaseException as error:
            connection.close()  # a late response would be taken for that of the next request
            if isinstance(error, OSError):
                raise NoResponseError(describe_failure(error), timed_out=isinstance(error, TimeoutError)) from None
            raise
        with self._lock:
            now = time.monotonic()
            self._idle.append((connection, now))
            # Polls reuse only the latest connection, so those of a past burst would stay open for good.
            while len(self._idle) > IDLE_CONNECTIONS or now - self._idle[0][1] > MAX_IDLE_SECONDS:
                oldest, _ = self._idle.popleft()
                oldest.close()
        return HTTPStatus.OK, response

    def _take_idle(self) -> ssl.SSLSocket | None:
        with self._lock:
            while self._idle:
                connection, used_at = self._idle.pop()
                if time.monotonic() - used_at < MAX_IDLE_SECONDS and not _has_ended(connection):
                    return connection
                connection.close()
        return None

    def _open(self, timeout: float) -> ssl.SSLSocket:
        addresses = with_first(self._access.addresses, self._latest_address)
        opened = greet_host(replace(self._access, addresses=addresses), timeout)
        if opened.reply.refusal is not None:
            opened.connection.close()
            raise NotAMemberError(opened.reply.refusal)
        self._latest_address = opened.address
        return opened.connection


class _WrongHostError(OSError):
    """The server is not the link's host."""


def connect(address: str, host_key: bytes, timeout: float) -> ssl.SSLSocket:
    """Open a TLS connection to `address`, and return it once the server has proved that it holds `host_key`.

    Raises:
        OSError: The connection failed, or the server has another key.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    # The certificate is self-signed. It is trusted only if its key is the host's, which is checked below.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols([greeting.PROTOCOL])
    with _open_stream(address, host_key, timeout) as plain:
        connection = context.wrap_socket(plain)
    if _key_of(connection) != Ed25519PublicKey.from_public_bytes(host_key):
        connection.close()
        raise _WrongHostError
    return connection


@contextlib.contextmanager
def _open_stream(address: str, host_key: bytes, timeout: float) -> Iterator[socket.socket]:
    """Yield a socket that leads to the host's port, directly or through its proxy. Raises OSError."""
    host, port = split_address(address)
    if not 0 < port < 2**16:
        raise ValueError("invalid port")
    if is_proxy(address):
        from hydra_node.system.routes import websocket

        stream, opened = websocket.connect(join_address(host, port), host_key)
        with stream:
            opened.result(timeout)
            stream.settimeout(timeout)
            yield stream
    else:
        with socket.create_connection((host, port), timeout) as stream:
            stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            yield stream


def _key_of(connection: ssl.SSLSocket) -> object:
    try:
        return x509.load_der_x509_certificate(connection.getpeercert(binary_form=True) or b"").public_key()
    except Exception:  # noqa: BLE001  the library's errors for malformed input have no common base class
        return None


def _exchange(connection: ssl.SSLSocket, message: bytes, timeout: float, max_bytes: int) -> bytes:
    """Send a message and return the response. Large ones get more time, but not one that trickles. Raises OSError."""
    timeout += len(message) / MIN_BYTES_PER_SECOND
    deadline = time.monotonic() + timeout
    connection.settimeout(timeout)
    connection.sendall(greeting.frame(message))
    length = int.from_bytes(_receive(connection, greeting.LENGTH_SIZE, deadline))
    if length > max_bytes:
        raise ConnectionAbortedError(f"the response exceeds {max_bytes} bytes")
    return _receive(connection, length, deadline)


def _receive(connection: ssl.SSLSocket, size: int, deadline: float) -> bytes:
    received = bytearray()
    while len(received) < size:
        if time.monotonic() > deadline + len(received) / MIN_BYTES_PER_SECOND:
            raise TimeoutError
        chunk = connection.recv(min(size - len(received), _READ_BYTES))
        if not chunk:
            raise ConnectionResetError
        received += chunk
    return bytes(received)


def _has_ended(connection: ssl.SSLSocket) -> bool:
    """Return whether the host has closed an idle connection. It sends nothing else without being asked."""
    with selectors.DefaultSelector() as selector:
        selector.register(connection, selectors.EVENT_READ)
        return bool(selector.select(timeout=0))


def _close_all(idle: deque[tuple[ssl.SSLSocket, float]]) -> None:
    for connection, _ in idle:
        connection.close()


def describe_failure(error: Exception) -> str:
    """Return a few words for users about why a connection to a network's host failed, such as "connection refused"."""
    match error:
        case _WrongHostError():
            return "the server did not prove that it has the key in the network's link"
        case TimeoutError():
            return "timeout"
        case ConnectionRefusedError():
            return "connection refused"
        case socket.gaierror():
            return "the name cannot be resolved"
        case OSError():
            reason = error.strerror or str(error) or "connection lost"
            may_lack_permission = autostart.GUARDS_LOCAL_NETWORK and error.errno == errno.EHOSTUNREACH
            return f"{reason}. {autostart.LOCAL_NETWORK_REMEDY}" if may_lack_permission else reason
        case _:
            return "no valid answer"
