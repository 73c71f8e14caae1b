"""Whether others can dial this node, and through whom they reach it if not.

A peer that is asked `reach/1` dials back the address it sees the question come from, never another, so that nobody can
be made to dial strangers. A node that is not reached, or whose address means something in its own network only, keeps
connections to a few peers that it could dial, and gives out addresses through them.
"""

import asyncio
import contextlib
import errno
import logging
import os
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from ipaddress import ip_address
from typing import Annotated

import msgspec
import psutil

from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.dualstack import serves_both
from hydra_node.p2p.errors import MalformedFrameError, PeerError, WrongPeerError
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import MAX_ADDRESSES
from hydra_node.p2p.transport.tls import client_context, peer_of_certificate

log = logging.getLogger(__name__)

PROTOCOL = "reach/1"
WITNESSES = 3
RELAYS = 2
DIAL_SECONDS = 3.0
ANSWER_SECONDS = 3 * DIAL_SECONDS
FIRST_PAUSE = 0.25


class DialBack(msgspec.Struct, frozen=True, array_like=True):
    """Can you dial me on this port?"""

    port: Annotated[int, msgspec.Meta(ge=1, le=65535)]


class Seen(msgspec.Struct, frozen=True, array_like=True):
    """What the other side saw: the host that asked, why it could not be dialled (empty if it could), and whether the
    other side passes connections on."""

    host: Annotated[str, msgspec.Meta(max_length=45)]
    failure: Annotated[str, msgspec.Meta(max_length=256)]
    relays: bool


_dial_back = msgspec.msgpack.Decoder(DialBack)
_seen = msgspec.msgpack.Decoder(Seen)


@dataclass(frozen=True, slots=True)
class Witness:
    """What one peer said of this node's reachability. `at` is where that peer was dialled."""

    at: PeerAddress
    seen: Seen


async def dial(address: PeerAddress) -> None:
    """See whether a peer answers at an address, and close. Raises OSError, TimeoutError, WrongPeerError."""
    async with asyncio.timeout(DIAL_SECONDS):
        _, writer = await asyncio.open_connection(address.host, address.port, ssl=client_context())
    try:
        found = peer_of_certificate(writer.get_extra_info("ssl_object").getpeercert(binary_form=True))
        if found != address.peer_id:
            raise WrongPeerError(f"another peer answered: {found}", expected=address.peer_id)
    finally:
        writer.transport.abort()


async def failure_of(address: PeerAddress) -> str:
    """Why a peer cannot be dialled at an address; empty if it can."""
    place = f"{address.host}:{address.port}"
    try:
        await dial(address)
    except TimeoutError:
        return f"{place} did not answer within {DIAL_SECONDS:g} s"
    except ssl.SSLError:
        return f"what answers at {place} is no peer"
    except OSError as error:
        return f"{place}: {os.strerror(error.errno or errno.ECONNABORTED).lower()}"
    except PeerError as error:
        return f"{place}: {error}"[:256]
    return ""


def own_hosts(bound: str) -> list[str]:
    """The addresses at which a socket bound to `bound` can be dialled: of all interfaces if it is 0.0.0.0 or ::."""
    if not ip_address(bound).is_unspecified:
        return [bound]
    families = {socket.AF_INET6 if ":" in bound else socket.AF_INET}
    if serves_both(bound):
        families.add(socket.AF_INET)
    found = [
        ip_address(each.address)
        for interface in psutil.net_if_addrs().values()
        for each in interface
        if each.family in families and "%" not in each.address
    ]
    # what the whole world can use first, this machine's own last
    return [str(host) for host in sorted(found, key=lambda host: (host.is_loopback, not host.is_global))]


def addresses(own: Sequence[PeerAddress], witnesses: Iterable[Witness]) -> list[PeerAddress]:
    """What to tell others, best first: own addresses, those at which a witness reached us, and ways through witnesses.

    No relay is needed where the whole world can dial: at a global address that a witness reached.
    """
    heard = list(witnesses)
    reached = [
        PeerAddress(witness.seen.host, own[0].port, own[0].peer_id) for witness in heard if not witness.seen.failure
    ]
    direct = list(dict.fromkeys([*(a for a in reached if a not in own), *own]))[: MAX_ADDRESSES - RELAYS]
    if any(ip_address(address.host).is_global for address in reached):
        return direct
    through = [witness.at.through(own[0].peer_id) for witness in heard if witness.seen.relays]
    return [*direct, *through[:RELAYS]]


class Reachability:
    """Serves `reach/1`, asks others the same, and tells `announce` what has changed: the addresses to give out, and
    whether anybody could dial this node.

    `candidates` gives addresses of other peers, those to ask first before the others.
    """

    def __init__(
        self,
        transport: Transport,
        candidates: Callable[[], Iterable[PeerAddress]],
        announce: Callable[[list[PeerAddress], bool], Awaitable[None]],
        *,
        relays: bool,
        every: float,
    ) -> None:
        self._transport = transport
        self._candidates = candidates
        self._announce = announce
        self._relays = relays
        self._every = every
        self._lost = asyncio.Event()

    async def serve(self, sender: PeerId, message: Message) -> Message:
        """Dial back who asks. Raises MalformedFrameError."""
        try:
            question = _dial_back.decode(message.body)
        except msgspec.DecodeError as error:
            raise MalformedFrameError(f"a reach question that cannot be read: {error}") from error
        connection = self._transport.connection(sender)
        host = connection.link.remote_host() if connection else None
        if host is None:
            return Message(msgspec.msgpack.encode(Seen("", "the question came through a relay", self._relays)))
        failure = await failure_of(PeerAddress(host, question.port, sender))
        return Message(msgspec.msgpack.encode(Seen(host, failure, self._relays)))

    def disconnected(self, peer_id: PeerId) -> None:
        """Look at once for another way when a relay is gone."""
        if any(address.relay == peer_id for address in self._transport.addresses):
            self._lost.set()

    async def run(self, own: Sequence[PeerAddress]) -> None:
        """Ask again and again, and keep the connections with the relays; until cancelled."""
        pause, dialled = FIRST_PAUSE, True
        while True:
            self._lost.clear()
            heard = await self._witnesses(own[0].port)
            found, before = addresses(own, heard), dialled
            dialled = not heard or any(not witness.seen.failure for witness in heard)
            if (found, dialled) != (self._transport.addresses, before):
                self._transport.addresses = found
                await self._announce(found, dialled)
            pause = self._every if len(found) > len(own) else min(2 * pause, self._every)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(pause):
                    await self._lost.wait()

    async def ask(self, address: PeerAddress, port: int) -> Seen:
        """What the peer at an address, connected there if it is not yet, says of this node's `port`.

        Raises PeerError.
        """
        connection = await self._transport.connect(address.peer_id, [address])
        answer = await connection.request(PROTOCOL, Message(msgspec.msgpack.encode(DialBack(port))), ANSWER_SECONDS)
        try:
            return _seen.decode(answer.body)
        except msgspec.DecodeError as error:
            raise MalformedFrameError(f"a reach answer that cannot be read: {error}") from error

    async def _witnesses(self, port: int) -> list[Witness]:
        """What up to WITNESSES peers say of this node's `port`. Each was dialled itself, so others can dial it too."""
        found: list[Witness] = []
        for address in list(self._candidates()):
            if len(found) == WITNESSES:
                break
            if address.peer_id in {witness.at.peer_id for witness in found} or await failure_of(address):
                continue
            try:
                found.append(Witness(address, await self.ask(address, port)))
            except PeerError as error:
                log.debug("peer %s does not say whether it can dial this node: %s", address.peer_id, error)
        return found
