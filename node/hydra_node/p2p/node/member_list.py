"""How the peers of a hosted network learn who its members are.

Each peer sends the host the digest of its list, and the host answers as soon as its own differs (long polling). This
also keeps every peer connected to the host, through whose relay any of them can therefore be reached.
"""

import asyncio
import contextlib
import hashlib
import logging
import struct
from collections.abc import Sequence

from hydra_node.p2p.address import PeerAddress, is_loopback
from hydra_node.p2p.admission import MAX_MEMBERS, MemberEntry, MemberFilter
from hydra_node.p2p.errors import MalformedFrameError, PeerError, PeerUnreachableError
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, PeerId, public_key_of
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.manager import Transport
from hydra_node.p2p.transport.peerstore import PeerStore

log = logging.getLogger(__name__)

PROTOCOL = "members/2"
HOLD_SECONDS = 120.0
"""The most seconds for which a hosted network's host delays its answer to a request for the member list.

The host answers as soon as its list differs from the requester's copy (long polling).
"""
PAUSE_SECONDS = 0.25  # so that a host which answers at once cannot keep a member busy
_ENTRY = struct.Struct(f"{PUBLIC_KEY_SIZE}s42s??")  # the key, and the fields of a `MemberEntry`


def _encode(admission: MemberFilter) -> bytes:
    entries = sorted(admission.members.items())
    return b"".join(_ENTRY.pack(key, account.encode("latin-1"), *flags) for key, (account, *flags) in entries)


def _digest(admission: MemberFilter) -> bytes:
    return hashlib.sha256(_encode(admission)).digest()


async def serve(admission: MemberFilter, _sender: PeerId, message: Message) -> Message:
    """On a hosted network's host, answer a peer's request for the member list.

    The request holds the digest of the peer's copy. If that is current, the answer waits until the list changes, or for
    at most HOLD_SECONDS.
    """
    await admission.wait_until_known()
    if message.body == _digest(admission):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(HOLD_SECONDS):
                await admission.next_update()
    return Message(payload=_encode(admission))


async def follow(
    admission: MemberFilter, transport: Transport, peerstore: PeerStore, host_addresses: Sequence[PeerAddress]
) -> None:
    """Keep this peer connected to a hosted network's host, and its copy of the member list current, until canceled.

    If the host answers at none of its addresses, it may have got a new one, so the local network is searched for it
    with mDNS.
    """
    host = admission.membership.host
    can_move = not all(is_loopback(each.host) for each in host_addresses)
    while True:
        try:
            connection = await transport.connect(host, [*peerstore.get(host), *await _resolve(host_addresses)])
            response = await connection.request(PROTOCOL, Message(_digest(admission)), 2 * HOLD_SECONDS)
            admission.update(_decode(response))
        except PeerError as error:  # the connection to the chain reports an outage, or a removal
            log.debug("failed to read the members from the host: %s", error)
            if can_move and isinstance(error, PeerUnreachableError):
                peerstore.add(await asyncio.to_thread(_search, host))
        await asyncio.sleep(PAUSE_SECONDS)


def _search(host: PeerId) -> list[PeerAddress]:
    from hydra_node.system.routes import mdns

    return [PeerAddress(address, port, host) for address, port in mdns.search(public_key_of(host))]


async def _resolve(addresses: Sequence[PeerAddress]) -> list[PeerAddress]:
    resolved = []
    for address in addresses:
        with contextlib.suppress(PeerError):  # another address may still work
            resolved += await address.resolve()
    return resolved


def _decode(response: Message) -> dict[bytes, MemberEntry]:
    size = len(response.payload)
    if size > MAX_MEMBERS * _ENTRY.size or size % _ENTRY.size:
        raise MalformedFrameError(f"the list of members has {size} bytes", expected=f"up to {MAX_MEMBERS} entries")
    entries = _ENTRY.iter_unpack(response.payload)
    return {key: MemberEntry(account.rstrip(b"\0").decode("latin-1"), *flags) for key, account, *flags in entries}
