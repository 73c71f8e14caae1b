"""What can go wrong between two peers, by name."""

import errno
import os
import ssl
from typing import Self

from hydra_node.errors import HydraError


class PeerError(HydraError):
    """Something went wrong between this node and another peer."""


class InvalidPeerIdError(PeerError):
    """A text is not a peer id."""


class InvalidAddressError(PeerError):
    """A text is not a peer address."""


class IdentityFileUnusableError(PeerError):
    """The key file is damaged, of another kind, or readable by others."""


class FrameError(PeerError):
    """The other side broke the framing rules; its connection is closed."""


class UnsupportedVersionError(FrameError):
    """The other side speaks another version of the protocol."""


class FrameTooLargeError(FrameError):
    """A header or payload is larger than its bound."""


class MalformedFrameError(FrameError):
    """Bytes that are no frame of this protocol."""


class UnexpectedFrameError(FrameError):
    """A well-formed frame that may not come here, such as data of a stream that was never opened."""


class TooManyStreamsError(FrameError):
    """The other side began more messages at once than agreed."""


class HandshakeFailedError(PeerError):
    """A connection was closed before both sides knew each other."""


class WrongPeerError(HandshakeFailedError):
    """The peer that answered holds another key than the one expected."""


class NotAdmittedError(HandshakeFailedError):
    """The other side refuses this peer."""


class PeerUnreachableError(PeerError):
    """No connection to the peer could be made."""


class PeerDisconnectedError(PeerError):
    """The connection closed while an answer was awaited."""


class RequestTimeoutError(PeerError):
    """The peer did not answer within the deadline."""


class RemoteError(PeerError):
    """The peer answered that it could not do what was asked; `name` is the error's name over there."""

    def __init__(self, peer: str, protocol: str, name: str, text: str) -> None:
        super().__init__(f"peer {peer} refused a {protocol} request with {name}: {text}")
        self.peer = peer
        self.protocol = protocol
        self.name = name
        self.text = text


class UnknownProtocolError(PeerError):
    """No handler is registered for the protocol of a request."""


class PeerBusyError(PeerError):
    """More requests of one peer are being handled than allowed."""


class DirectoryBusyError(PeerError):
    """Another process runs a node from the same directory, and so with the same key."""


class NotRelayedError(PeerError):
    """A relay does not pass a connection on: it is not willing, or not connected to the other end."""


class PortUnavailableError(PeerError):
    """The address cannot be bound."""

    @classmethod
    def because(cls, error: OSError, kind: str, host: str, port: int) -> Self:
        """What the system said when `kind` (TCP or UDP) was to be bound there, and what helps."""
        remedies = {
            errno.EADDRNOTAVAIL: "name an address of this machine, or 0.0.0.0 for all",
            errno.EACCES: "choose a port from 1024 on",
        }
        return cls(
            f"cannot listen on {host} port {port} ({kind}): {reason(error)}",
            remedy=remedies.get(error.errno or 0, "stop what uses it, or choose another port"),
        )


def reason(error: OSError) -> str:
    """Why the system refused something, without the details that each event loop adds in its own way."""
    if isinstance(error, ssl.SSLError) or not error.errno:
        return str(error) or ("no answer in time" if isinstance(error, TimeoutError) else "the connection broke")
    return os.strerror(error.errno).lower()


class InvalidDatagramError(PeerError):
    """A datagram of the DHT breaks a rule; it is ignored, and the log says why."""


class InvalidRecordError(PeerError):
    """A DHT record breaks a rule: size, key, lifetime or signature."""


class BlockUnavailableError(PeerError):
    """A peer has not got a block that it was asked for."""
