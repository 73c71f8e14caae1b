"""Peer-to-peer networking errors."""

import errno
import os
import ssl
import sys
from typing import Self

from hydra_node.errors import HydraError


class PeerError(HydraError):
    """Base class for peer-to-peer errors."""


class InvalidPeerIdError(PeerError):
    """A peer ID is malformed."""


class InvalidAddressError(PeerError):
    """A peer address or listen address is malformed."""


class IdentityFileUnusableError(PeerError):
    """The key file is corrupt, has the wrong key type, or is readable by other users."""


class FrameError(PeerError):
    """The remote peer violated the framing protocol, so its connection is closed."""


class UnsupportedVersionError(FrameError):
    """The remote peer uses a different protocol version."""


class FrameTooLargeError(FrameError):
    """A header or payload exceeds its size limit."""


class MalformedFrameError(FrameError):
    """A frame cannot be decoded."""


class UnexpectedFrameError(FrameError):
    """A well-formed frame is invalid in the current state, such as data for an unopened stream."""


class TooManyStreamsError(FrameError):
    """The remote peer exceeded the limit on concurrent streams."""


class HandshakeFailedError(PeerError):
    """The connection closed before mutual authentication completed."""


class WrongPeerError(HandshakeFailedError):
    """The remote key does not match the expected peer ID."""


class NotAdmittedError(HandshakeFailedError):
    """One side refused the connection, because the other is no member of its hosted network or it has no room."""


class PeerUnreachableError(PeerError):
    """No connection to the peer could be made."""


class PeerDisconnectedError(PeerError):
    """The connection closed while a response was pending."""


def redact_protocol(protocol: str) -> str:
    """Return a protocol's name as errors and logs may show it: without the secret that can follow a `#`."""
    return protocol.partition("#")[0]


class RequestTimeoutError(PeerError):
    """The peer did not respond before the timeout."""


class RemoteError(PeerError):
    """A peer answered a request with an error. The attribute `name` is the class name of the peer's exception."""

    def __init__(self, peer: str, protocol: str, name: str, text: str) -> None:
        super().__init__(f"peer {peer} refused a {redact_protocol(protocol)} request with {name}: {text}")
        self.name = name


class UnknownProtocolError(PeerError):
    """No handler is registered for the protocol of a request."""


class PeerBusyError(PeerError):
    """A peer has sent more requests than its share allows, and should retry later."""


class DirectoryBusyError(PeerError):
    """Another process is running a node with the same directory and key."""


class NotRelayedError(PeerError):
    """A relay cannot forward traffic: it does not relay, is not connected to the destination, or the circuit closed."""


class PortUnavailableError(PeerError):
    """A node cannot listen on an IP address and port, for example because another process uses the port."""

    @classmethod
    def from_os_error(cls, error: OSError, kind: str, host: str, port: int) -> Self:
        """Build the error, with a remedy, for a failed bind. `kind` is "TCP" or "UDP"."""
        remedies = {
            errno.EADDRNOTAVAIL: "use an address of this machine, or 0.0.0.0 for all interfaces",
            errno.EACCES: "choose port 1024 or higher",
        }
        return cls(
            f"cannot listen on {host} port {port} ({kind}): {describe_error(error)}",
            remedy=remedies.get(error.errno or 0, "stop the process using it, or choose another port"),
        )


def describe_error(error: OSError | PeerError) -> str:
    """Return a short text for a network error, such as "connection refused", that is alike on all platforms."""
    if isinstance(error, PeerError):
        return str(error)
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, ssl.SSLError) or not error.errno:
        return str(error) or ("timed out" if isinstance(error, TimeoutError) else "connection lost")
    if sys.platform == "win32" and error.strerror:  # its C library has no texts for the errors of sockets
        return error.strerror.lower()
    return os.strerror(error.errno).lower()


class InvalidDatagramError(PeerError):
    """A DHT datagram is invalid. It is logged and dropped."""


class InvalidDhtRecordError(PeerError):
    """A DHT record has an invalid size, key, TTL or signature."""


class BlockUnavailableError(PeerError):
    """The peer does not have the requested block."""


class BlockRefusedError(PeerError):
    """The peer has the requested block, but its hosted network does not give that block to the requester."""


class RouterError(PeerError):
    """A router has not carried out an action. `code` is UPnP's number for the reason, if the router has given one."""

    code: int | None = None


class RouterSilentError(RouterError):
    """A router has not answered in time."""
