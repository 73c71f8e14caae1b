"""A hosted network's members and invitations.

The `MemberBook` that lists them is immutable: a change returns a copy.
"""

import hmac
from enum import StrEnum, auto
from pathlib import Path
from typing import Self

import msgspec
from msgspec.structs import replace

from hydra_node.chain.amounts import HYDRA_TOKEN
from hydra_node.chain.rpc.greeting import Refusal
from hydra_node.errors import HydraError
from hydra_node.gateway.people.store import fold_name
from hydra_node.p2p.admission import MAX_MEMBERS
from hydra_node.system.filesystem import read_shared, write_private

MEMBER_CREDITS = 1_000_000
"""The free tokens that each member of a hosted network gets on joining.

A member who volunteers to train stakes half of them, which is five times the largest stake that a job can require. The
other half is enough to sponsor over 200 jobs.
"""
OWNER_CREDITS = 10_000_000_000
"""The tokens with which the host's owner starts: enough for millions of jobs, or 50,000 of the largest campaigns."""


class HostService(StrEnum):
    """The services that a hosted network's host runs itself. Each is a member with a wallet, under a reserved name."""

    VALIDATOR = auto()
    PAGE = auto()


class GroupMember(msgspec.Struct, frozen=True, kw_only=True):
    """A member of a hosted network: one wallet that the host has admitted.

    Attributes:
        name: Unique in the network, also without its case and its invisible characters.
        key: The public key that admits the wallet's machines.
        account: The wallet's address on this network.
        welcome_wei: The credits with which it starts.
        invitation: The number of the invitation that it has used, or 0 for a `HostService`.
        is_removed: Whether the host has shut it out.
        may_sponsor: Whether the wallet may open jobs and campaigns.
        is_confirmed: Whether the host's owner has confirmed it, without which it gets no data and cannot train. The
            members of Hydra 0.7 and earlier, whose entries lack this field, are confirmed.
    """

    name: str
    key: bytes
    account: str
    welcome_wei: int
    invitation: int = 0
    is_removed: bool = False
    may_sponsor: bool = False
    is_confirmed: bool = True

    @property
    def is_service(self) -> bool:
        """Whether this member is the host's own validator or web page, as opposed to somebody who was invited."""
        return not self.invitation


class HostInvitation(msgspec.Struct, frozen=True, kw_only=True):
    """An invitation to a hosted network, as the host records it.

    Attributes:
        number: Identifies the invitation. The first is 1.
        secret: What a computer must show in order to join.
        uses_left: How many more wallets it admits as members.
        places: How many people it admits to the web page, in all.
        is_revoked: Whether it admits nobody any more.
        is_for_owner: Whether it is the one with which `host start` admits the wallet of the host's owner.
        name: What the host's owner calls it, such as a class, or "". See `MemberBook.invitation_names`.
    """

    number: int
    secret: bytes
    uses_left: int
    places: int = 0
    is_revoked: bool = False
    is_for_owner: bool = False
    name: str = ""

    @property
    def page_pass(self) -> str:
        """The code in the link with which people join the web page under this invitation.

        A whole class sees it, so it is a hash that does not reveal the secret with which computers join.
        """
        return hmac.digest(self.secret, b"page", "sha256")[:16].hex()


class MemberBook(msgspec.Struct, frozen=True):
    """The list of a hosted network's members, also removed ones, and of its invitations, each in the order of arrival.

    It is immutable. Methods that change it return a new book.
    """

    members: tuple[GroupMember, ...] = ()
    invitations: tuple[HostInvitation, ...] = ()

    @classmethod
    def load(cls, file: Path) -> Self:
        """Read the member list from its JSON file.

        It is empty if there is no file. Raises HydraError if that is damaged.
        """
        try:
            return msgspec.json.decode(read_shared(file), type=cls)
        except FileNotFoundError:
            return cls()
        except (msgspec.DecodeError, RecursionError) as error:
            remedy = "restore it from a backup; or delete it, and send a new link to all members"
            raise HydraError(f"{file} is corrupt ({error})", remedy=remedy) from None

    def save(self, file: Path) -> None:
        write_private(file, msgspec.json.encode(self))

    @property
    def current(self) -> list[GroupMember]:
        """The members that have not been removed."""
        return [member for member in self.members if not member.is_removed]

    @property
    def waiting(self) -> list[GroupMember]:
        """The current members that the host's owner has not confirmed yet."""
        return [member for member in self.current if not member.is_confirmed]

    @property
    def owner(self) -> GroupMember | None:
        """The member that belongs to the host's owner, or None before the owner has joined.

        If there are several, the latest.
        """
        numbers = {each.number for each in self.invitations if each.is_for_owner}
        return next((member for member in reversed(self.members) if member.invitation in numbers), None)

    def invitation_names(self) -> dict[int, str]:
        """Return the names of the group's invitations by their numbers. Without a name, the first is "Code 1"."""
        shared = (each for each in self.invitations if not each.is_for_owner)
        return {each.number: each.name or f"Code {place}" for place, each in enumerate(shared, 1)}

    def with_account(self, account: str) -> GroupMember | None:
        """Return the current member with this checksummed address, if there is one."""
        return next((member for member in self.current if member.account == account), None)

    def with_key(self, key: bytes) -> GroupMember | None:
        """Return the member with this public key, even a removed one, or None."""
        return next((member for member in self.members if member.key == key), None)

    def named(self, name: str) -> GroupMember:
        """Return the member with this name or address. Raises HydraError."""
        for member in self.members:
            if name.casefold() in (member.name.casefold(), member.account.casefold()):
                return member
        raise HydraError(f"there is no member {name[:80]!r}", remedy="see: hydra-node host status")

    def with_page_pass(self, page_pass: str) -> HostInvitation | None:
        """Return the invitation whose web page link has the code `page_pass`, or None if it is unknown or revoked."""
        shown = page_pass.encode(errors="replace")
        valid = (each for each in self.invitations if not each.is_revoked)
        return next((each for each in valid if hmac.compare_digest(shown, each.page_pass.encode())), None)

    def invite(self, secret: bytes, uses: int, places: int = 0, *, is_for_owner: bool = False, name: str = "") -> Self:
        """Return a copy of the book with a further invitation, for `uses` computers and `places` people on the page."""
        number = len(self.invitations) + 1
        invitation = HostInvitation(
            number=number, secret=secret, uses_left=uses, places=places, is_for_owner=is_for_owner, name=name
        )
        return replace(self, invitations=(*self.invitations, invitation))

    def admit(self, secret: bytes, name: str, key: bytes, account: str) -> Self | Refusal:
        """Return a copy of the book in which a newcomer has joined with the invitation `secret`, or why it is refused.

        The caller must have checked that the holder of `key` owns `account`. A `name` that is taken gets a number. A
        current member uses up nothing, so that it can join again from another machine or after an interruption. A
        removed one needs an invitation that was made later than its own, and which it therefore was given anew.
        Whoever has a link can join, so every newcomer but the host's owner waits to be confirmed.
        """
        earlier = self.with_key(key)
        if earlier is not None and not earlier.is_removed:
            return self
        invitation = next((each for each in self.invitations if hmac.compare_digest(each.secret, secret)), None)
        if earlier is not None and (invitation is None or invitation.number <= earlier.invitation):
            return Refusal.REMOVED
        others = [member for member in self.members if member is not earlier]
        has_another_key = any(member.account == account for member in others)  # which would survive a removal
        if invitation is None or invitation.is_revoked or has_another_key:
            return Refusal.INVALID_INVITATION
        if not invitation.uses_left:
            return Refusal.USED_INVITATION
        if len(self.current) >= MAX_MEMBERS - 1:  # one key is the operator's
            return Refusal.FULL
        member = GroupMember(
            name=_unique(name, {*HostService, *(fold_name(each.name) for each in others)}),
            key=key,
            account=account,
            welcome_wei=(OWNER_CREDITS if invitation.is_for_owner else MEMBER_CREDITS) * HYDRA_TOKEN.unit,
            invitation=invitation.number,
            may_sponsor=invitation.is_for_owner,
            is_confirmed=invitation.is_for_owner,
        )
        used = self._with_invitation(replace(invitation, uses_left=invitation.uses_left - 1))
        return replace(used, members=(*others, member))

    def add_service(self, service: HostService, key: bytes, account: str, welcome_wei: int) -> Self:
        """Return a copy of the book in which the host's validator or web page is a member, replacing any old entry."""
        others = [member for member in self.members if member.name != service]
        member = GroupMember(name=service.value, key=key, account=account, welcome_wei=welcome_wei)
        return replace(self, members=(*others, member))

    def allow(self, name: str, *, may_sponsor: bool) -> Self:
        """Return a copy of the book in which a member may, or may no longer, open jobs and campaigns.

        A sponsor gets the data that it collects, so allowing a member also confirms it. Raises HydraError.
        """
        member = self._current_person(name)
        is_confirmed = member.is_confirmed or may_sponsor
        return self._with_member(replace(member, may_sponsor=may_sponsor, is_confirmed=is_confirmed))

    def confirm(self, *names: str) -> Self:
        """Return a copy of the book in which the members with these names or addresses are confirmed.

        Raises HydraError if one of them is unknown or has been removed.
        """
        book = self
        for name in names:
            book = book._with_member(replace(self._current_person(name), is_confirmed=True))
        return book

    def remove(self, name: str) -> Self:
        """Return a copy of the book in which a member is marked as removed. Raises HydraError.

        The member's invitation is revoked too, since the member could use it to return with a new wallet.
        """
        member = self._person(name)
        return self.revoke(member.invitation)._with_member(replace(member, is_removed=True, may_sponsor=False))

    def revoke(self, number: int) -> Self:
        """Return a copy of the book in which an invitation admits no more newcomers. Raises HydraError.

        Members and people who have already used it stay.
        """
        if not 1 <= number <= len(self.invitations):
            raise HydraError(f"there is no invitation {number}", remedy="see: hydra-node host status")
        return self._with_invitation(replace(self.invitations[number - 1], is_revoked=True))

    def merged(self, other: Self) -> Self:
        """Return a copy of the book with the members and invitations that only `other`, such as a backup's, has.

        Whoever is removed in either stays removed, unless they have joined again with a later invitation.
        """
        invitations = {each.secret: each for each in self.invitations}
        for each in other.invitations:
            own = invitations.get(each.secret) or replace(each, number=len(invitations) + 1)
            is_revoked, uses_left = own.is_revoked or each.is_revoked, min(own.uses_left, each.uses_left)
            invitations[each.secret] = replace(own, is_revoked=is_revoked, uses_left=uses_left)
        numbers = {each.number: invitations[each.secret].number for each in other.invitations}
        members = {each.key: each for each in self.members}
        for member in (each for each in other.members if not each.is_service):
            theirs, mine = replace(member, invitation=numbers[member.invitation]), members.get(member.key)
            if mine is None:
                taken = {*HostService, *(fold_name(each.name) for each in members.values())}
                members[member.key] = replace(theirs, name=_unique(theirs.name, taken))
            elif theirs.is_removed and theirs.invitation >= mine.invitation:
                members[member.key] = replace(mine, is_removed=True, may_sponsor=False)
            elif theirs.is_confirmed and theirs.invitation == mine.invitation:
                members[member.key] = replace(mine, is_confirmed=True)
        return replace(self, members=tuple(members.values()), invitations=tuple(invitations.values()))

    def _person(self, name: str) -> GroupMember:
        """Return the member with this name or address. Raises HydraError if there is none, or it is a service."""
        member = self.named(name)
        if member.is_service:
            raise HydraError(f"the {member.name} is a part of the host, and not a person", remedy="name a member")
        return member

    def _current_person(self, name: str) -> GroupMember:
        """Return the member with this name or address. Raises HydraError as `_person` does, or if it was removed."""
        member = self._person(name)
        if member.is_removed:
            raise HydraError(f"{member.name} has been removed", remedy="to admit them again: hydra-node host invite")
        return member

    def _with_member(self, changed: GroupMember) -> Self:
        return replace(self, members=tuple(changed if each.key == changed.key else each for each in self.members))

    def _with_invitation(self, changed: HostInvitation) -> Self:
        invitations = tuple(changed if each.number == changed.number else each for each in self.invitations)
        return replace(self, invitations=invitations)


def _unique(name: str, taken: set[str]) -> str:
    candidates = (name if count == 1 else f"{name}-{count}" for count in range(1, len(taken) + 2))
    return next(each for each in candidates if fold_name(each) not in taken)
