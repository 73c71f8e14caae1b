"""Restricts the connections of a hosted network to the peers of its members.

A hosted network is a private one, whose *host* machine admits members by invitation. Every member has a key of its own,
and the host publishes the list of these keys. In a handshake, each side shows a *pass*: a member's signature of that
side's peer ID. A member can thus run peers with temporary keys, and removing the member shuts all of them out. A pass
is no secret, since only the holder of the peer's key can complete a handshake with it.

Checking at the host alone would not do. A former member knows the addresses of the others and the CIDs of their files.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from hydra_node.p2p.errors import NotAdmittedError
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, SIGNATURE_SIZE, Identity, PeerId, peer_id_of, verify

PASS_SIZE = PUBLIC_KEY_SIZE + SIGNATURE_SIZE
MAX_MEMBERS = 256
"""The most members of a hosted network. It is low enough that the host has room for several peers of each member."""
_DOMAIN = "pass/1"


@dataclass(frozen=True, slots=True)
class Membership:
    """What a node needs to take part in a hosted network, which admits only invited members.

    Attributes:
        host: The peer ID of the machine that hosts the network.
        member: The key pair of the member that runs the node.
        proxy: The HOST:PORT of the host's HTTPS proxy, or "" if it has none.
    """

    host: PeerId
    member: Identity
    proxy: str = ""

    def pass_for(self, peer_id: PeerId) -> bytes:
        """Return the *pass* with which the peer `peer_id` proves in handshakes that this member runs it.

        The pass is the member's public key, followed by the member's signature of the peer ID.
        """
        return self.member.public_key + self.member.sign(peer_id.encode(), domain=_DOMAIN)


class MemberEntry(NamedTuple):
    """One member in the list that a hosted network's host sends to all peers.

    Attributes:
        account: The member's checksummed address on the chain, if it has one.
        is_host: Whether the member is the host's owner or one of its services, which may read all data.
        is_waiting: Whether the host's owner has yet to confirm the member. Until then, it may read no private data.
    """

    account: str = ""
    is_host: bool = False
    is_waiting: bool = False

    @property
    def confirmed_account(self) -> str:
        """The account whose rights to private data the member has, or "" while it waits to be confirmed.

        The chain alone cannot tell: a member that was removed, and has joined again, still has its earlier seats there.
        """
        return "" if self.is_waiting else self.account


class MemberFilter:
    """A node's copy of a hosted network's member list, which decides which peers may connect to the node.

    Until the first list has arrived from the network's host, only the host is admitted.

    Args:
        membership: The credentials of the member that runs this node.
        disconnect: Closes the connection to a peer whose member was removed.
    """

    def __init__(self, membership: Membership, disconnect: Callable[[PeerId], None]) -> None:
        self.membership = membership
        self.members: dict[bytes, MemberEntry] = {}
        self._disconnect = disconnect
        self._member_of: dict[PeerId, bytes] = {}
        self._is_known = asyncio.Event()
        self._changed = asyncio.Event()

    def member_of(self, peer_id: PeerId) -> bytes | None:
        """Return the public key of the member that runs a connected peer, or None if there is none."""
        return self._member_of.get(peer_id)

    def entry_of(self, peer_id: PeerId) -> MemberEntry | None:
        """Return the account and the rights of the member that runs a connected peer, or None if there is none."""
        return self.members.get(self._member_of.get(peer_id, b""))

    @property
    def own_entry(self) -> MemberEntry | None:
        """The account and the rights of the member that runs this node, or None while the member list lacks it."""
        return self.members.get(self.membership.member.public_key)

    async def check(self, peer_id: PeerId, shown: bytes) -> None:
        """Check during a handshake that a peer is the hosted network's host, or belongs to a current member.

        This waits until the first member list has arrived, so call it under a timeout.

        Args:
            peer_id: The peer that is connecting.
            shown: The peer's pass, as `Membership.pass_for` makes it.

        Raises:
            NotAdmittedError: The pass is invalid, or its member is not on the list.
        """
        if peer_id == self.membership.host:
            return
        member, signature = shown[:PUBLIC_KEY_SIZE], shown[PUBLIC_KEY_SIZE:]
        is_signed = len(shown) == PASS_SIZE and verify(peer_id_of(member), peer_id.encode(), signature, domain=_DOMAIN)
        if is_signed:
            await self._is_known.wait()
        if not is_signed or member not in self.members:
            raise NotAdmittedError("this network admits only its members")

    def connected(self, peer_id: PeerId, shown: bytes) -> None:
        """Record which member runs a newly connected peer. `shown` is the pass that `check` has accepted."""
        if peer_id != self.membership.host:
            self._member_of[peer_id] = shown[:PUBLIC_KEY_SIZE]

    def disconnected(self, peer_id: PeerId) -> None:
        """Forget which member runs a peer, because its connection has closed."""
        self._member_of.pop(peer_id, None)

    def update(self, members: Mapping[bytes, MemberEntry]) -> None:
        """Replace the member list, which is keyed by public key, and disconnect the peers of removed members."""
        self.members = dict(members)
        self._is_known.set()
        for peer_id, member in list(self._member_of.items()):
            if member not in self.members:
                self._disconnect(peer_id)
        # A new event takes the old one's place, so that a waiter that comes later waits for the next change.
        changed, self._changed = self._changed, asyncio.Event()
        changed.set()

    async def next_update(self) -> None:
        """Wait until the member list is next replaced."""
        await self._changed.wait()

    async def wait_until_known(self) -> None:
        """Wait until this node has received its first member list."""
        await self._is_known.wait()
