"""A peer in the middle: passes bytes on between two peers that are both connected to it.

    A -> relay   relay/1     Onward(to B, circuit, number) + bytes
    relay -> B   relayed/1   Onward(from A, circuit, number) + bytes

What it passes on is the two ends' own TLS connection (see `tunnel`), so it sees ciphertext only. It keeps nothing of a
circuit: each piece is answered when the other end has taken it, which is all the flow control there is. Peers take
turns within one limit for all of them.
"""

from collections.abc import Callable
from typing import Annotated

import msgspec

from hydra_node.p2p.errors import MalformedFrameError, NotRelayedError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.connection import Connection
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.upload_scheduler import Uploads

ONWARD = "relay/1"
ARRIVING = "relayed/1"
MAX_PIECE = 256 * 1024
PIECE_SECONDS = 30.0
"""How long a piece may take to the other end and back."""


class Onward(msgspec.Struct, frozen=True, array_like=True):
    """Which peer a piece goes to (to the relay) or comes from (from the relay), and its place in the circuit."""

    peer: Annotated[str, msgspec.Meta(max_length=64)]
    circuit: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]
    number: Annotated[int, msgspec.Meta(ge=0, le=2**62)]


_decoder = msgspec.msgpack.Decoder(Onward)


def encode(onward: Onward) -> bytes:
    """The header of a piece as it travels."""
    return msgspec.msgpack.encode(onward)


def decode(message: Message) -> Onward:
    """The header of a piece; raises MalformedFrameError, also for a piece that is too large."""
    if len(message.payload) > MAX_PIECE:
        raise MalformedFrameError(f"a relayed piece of {len(message.payload)} bytes", expected=f"at most {MAX_PIECE}")
    try:
        return _decoder.decode(message.body)
    except msgspec.DecodeError as error:
        raise MalformedFrameError(f"a relayed piece that cannot be read: {error}") from error


class Relay:
    """Serves `relay/1`. `rate` is in bytes a second for all circuits together; 0 passes nothing on."""

    def __init__(self, connection: Callable[[PeerId], Connection | None], rate: float) -> None:
        self._connection = connection
        self._rate = rate
        self._turns = Uploads(rate or None)

    @property
    def willing(self) -> bool:
        """Whether it passes anything on."""
        return self._rate > 0

    @property
    def passed_on(self) -> int:
        """How many bytes it has passed on."""
        return self._turns.sent

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Pass one piece on and answer what the other end answers. Raises NotRelayedError, PeerBusyError, MalformedFrameError."""
        onward = decode(message)
        if not self.willing:
            raise NotRelayedError("this peer passes nothing on", remedy="choose another relay")
        await self._turns.turn(sender, len(message.payload))
        connection = self._connection(PeerId(onward.peer))
        if connection is None or onward.peer == sender:
            raise NotRelayedError(f"peer {onward.peer} is not connected to this relay")
        header = encode(Onward(sender, onward.circuit, onward.number))
        return await connection.request(ARRIVING, Message(header, message.payload), PIECE_SECONDS)
