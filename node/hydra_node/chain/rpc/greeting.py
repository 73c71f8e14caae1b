"""The handshake with which a member opens a connection to a network's host, and the host's own JSON-RPC methods.

    member -> host   Greeting(secret, and an application if it is not a member yet)
    host -> member   GreetingReply(the host's release, and a refusal if any)

Later releases must still read these two messages. A refusal is a code and not a text, so that the remedy that a user
sees is this program's own advice, and not the host's.
"""

from enum import StrEnum, auto
from typing import Annotated

import msgspec
from msgspec import Meta

from hydra_node.errors import HydraError

PROTOCOL = "hydra-chain/1"
"""The ALPN name by which the host tells this connection from a peer's, on the same port."""
LENGTH_SIZE = 4
MAX_GREETING_BYTES = 2048
MAX_NAME_LENGTH = 32
INVITATION_SIZE = 16
WELCOME = "hydra_welcome"
"""The JSON-RPC method that funds a new member, and returns the network's deployment."""
STANDING = "hydra_standing"
"""The JSON-RPC method that takes an account's address, and returns its `MemberStanding`."""
RESOURCES = "hydra_resources"
"""The JSON-RPC method that returns the `HostResources`."""
NAMES = "hydra_names"
"""The JSON-RPC method that tells the host's owner the names of members and people, by account. Others get none."""
REPORT = "hydra_report"
"""The JSON-RPC method that takes a `Computer`, with which a member says whether it can train now."""
PROBE = "hydra_probe"
"""The JSON-RPC method that takes a text and ignores it, with which a member measures its link to the host."""
COMPUTERS = "hydra_computers"
"""The JSON-RPC method that returns each `Computer` of the network to a member who may sponsor. Others get none."""
CANCEL = "hydra_cancel"
"""The JSON-RPC method with which the host's owner cancels the job or campaign with a given number, whoever's it is."""


class Application(msgspec.Struct, frozen=True):
    """A newcomer's request to become a member of a hosted network, sent to its host with the first greeting.

    Attributes:
        invitation: The secret in the host's link.
        name: What the host should call the member.
        signature: The account's signature of `statement`, from which the host learns the account.
    """

    invitation: Annotated[bytes, Meta(max_length=INVITATION_SIZE)]
    name: Annotated[str, Meta(max_length=MAX_NAME_LENGTH)]
    signature: Annotated[bytes, Meta(min_length=65, max_length=65)]


class MemberStanding(msgspec.Struct, frozen=True):
    """A host's answer about one account: its name on the network, and whether it may open jobs and campaigns.

    The names are untrusted text from the host, so check them before showing them.

    Attributes:
        may_sponsor: Whether the account may open jobs and campaigns.
        name: What the host calls the account, or "" if it is not a member.
        owner: What the host calls its own owner, who can allow the account to sponsor.
        is_confirmed: Whether the owner has confirmed the account's computer, which may then train.
    """

    may_sponsor: bool
    name: Annotated[str, Meta(max_length=2 * MAX_NAME_LENGTH)]
    owner: Annotated[str, Meta(max_length=2 * MAX_NAME_LENGTH)]
    is_confirmed: bool = True


class HostResources(msgspec.Struct, frozen=True):
    """The bytes of `memory` and `disk` that a host's validator can give to a further campaign."""

    memory: Annotated[int, Meta(ge=0, le=2**62)]
    disk: Annotated[int, Meta(ge=0, le=2**62)]


class Greeting(msgspec.Struct, frozen=True):
    """The first message to a network's host: the member's `secret`, and an `application` if it is new."""

    secret: Annotated[bytes, Meta(min_length=32, max_length=32)]
    application: Application | None = None


class Refusal(StrEnum):
    """The reason why a network's host refuses a connection or an application for membership."""

    NOT_A_MEMBER = auto()
    REMOVED = auto()
    INVALID_INVITATION = auto()
    USED_INVITATION = auto()
    FULL = auto()


class GreetingReply(msgspec.Struct, frozen=True):
    """The host's answer to a member's first message: its `release` of Hydra, and a `refusal` if it denies access."""

    release: Annotated[str, Meta(max_length=64)]
    refusal: Refusal | None = None


_ASK_AGAIN = "ask the host for a new link, and run: hydra-node join LINK"
_WORDING = {
    Refusal.NOT_A_MEMBER: ("the host does not know this member, and may have restored an older backup", _ASK_AGAIN),
    Refusal.REMOVED: ("the host has removed you from its network", "to stop trying: hydra-node volunteer stop"),
    Refusal.INVALID_INVITATION: ("the host has revoked this invitation, or never made it", _ASK_AGAIN),
    Refusal.USED_INVITATION: ("this invitation is used up", _ASK_AGAIN),
    Refusal.FULL: ("this network has the most members that it can have", "ask the host to remove one"),
}


class NotAMemberError(HydraError):
    """The host of a network refuses this machine, for example because it was removed. Trying again cannot help."""

    def __init__(self, refusal: Refusal) -> None:
        what, remedy = _WORDING[refusal]
        super().__init__(what, remedy=remedy)
        self.refusal = refusal


def statement(member_key: bytes) -> bytes:
    """Return the message that a wallet signs on joining a hosted network, to declare that `member_key` acts for it."""
    return b"hydra-member/1:" + member_key


def frame(message: bytes) -> bytes:
    """Prefix a message with its length in 4 bytes, which is how all messages between a member and its host are sent."""
    return len(message).to_bytes(LENGTH_SIZE) + message
