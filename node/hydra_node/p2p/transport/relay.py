"""Circuit relay: forwards bytes between two peers that are both connected to this one.

    A -> relay   relay/1     RelayHeader(to B, circuit, number) + bytes
    relay -> B   relayed/1   RelayHeader(from A, circuit, number) + bytes

The endpoints run their own TLS session (see `tunnel`), so the relay sees only ciphertext. It keeps no circuit state:
the only flow control is that each chunk is acknowledged end to end. Peers share one rate limit, round-robin.
"""

from collections.abc import Callable
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import MalformedFrameError, NotRelayedError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.connection import Connection
from hydra_node.p2p.transport.frames import Message, decode_body
from hydra_node.p2p.transport.upload_scheduler import UploadScheduler

HOP_PROTOCOL = "relay/1"
STOP_PROTOCOL = "relayed/1"
MAX_CHUNK = 256 * 1024
CHUNK_TIMEOUT = 30.0
"""Round-trip timeout of one chunk, in seconds."""


class RelayHeader(msgspec.Struct, frozen=True, array_like=True):
    """A chunk's destination (toward the relay) or source (from the relay), circuit ID and sequence number.

    In chunk 0, a source that can be dialed names its `port`, and the relay adds the `host` that it observes.
    """

    peer: Annotated[str, msgspec.Meta(max_length=64)]
    circuit: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    number: Annotated[int, msgspec.Meta(ge=0, le=2**62)]
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    host: Annotated[str, msgspec.Meta(max_length=45)] = ""


def encode(routing: RelayHeader) -> bytes:
    return msgspec.msgpack.encode(routing)


def decode(message: Message) -> RelayHeader:
    """Decode a chunk's header. Raises MalformedFrameError, also if the chunk is oversized."""
    if len(message.payload) > MAX_CHUNK:
        raise MalformedFrameError(
            f"relay chunk too large: {len(message.payload)} bytes", expected=f"at most {MAX_CHUNK}"
        )
    return decode_body(RelayHeader, message.body)


class Relay:
    """Server for `relay/1`. `rate` is the total limit in bytes per second; 0 disables relaying."""

    def __init__(self, connection: Callable[[PeerId], Connection | None], rate: float) -> None:
        self._connection = connection
        self.enabled = rate > 0
        self._scheduler = UploadScheduler(rate or None)

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Forward a chunk and return the response. Raises NotRelayedError, PeerBusyError or MalformedFrameError."""
        routing = decode(message)
        if not self.enabled:
            raise NotRelayedError("relaying is disabled on this peer", remedy="choose another relay")
        await self._scheduler.acquire(sender, len(message.payload))
        connection = self._connection(PeerId(routing.peer))
        if connection is None or routing.peer == sender:
            raise NotRelayedError(f"peer {routing.peer} is not connected to this relay")
        source = self._connection(sender) if routing.port else None
        host = source.host if source else ""
        header = encode(RelayHeader(sender, routing.circuit, routing.number, routing.port, host))
        return await connection.request(STOP_PROTOCOL, Message(header, message.payload), CHUNK_TIMEOUT)
