"""The two kinds of link that `hydra-node join` reads.

    hydra://join/DEPLOYMENT                            a network on a public chain, as base64url of a MessagePack array
    https://PAGE/#class=PASS/computer=ADDRESSES/KEYS   an invitation to a hosted network

The first holds a deployment's parameters and no addresses, so it can name only contracts that this release's code
created. It holds no endpoint. The second leads to a network on which a wallet has a separate account.

An invitation also opens the host's page in a browser, which reads only PASS, and sends nothing after the "#". KEYS is
the base64url of the host's key and the invitation's secret. There is no "&", at which a shell would cut the link.
"""

import base64
import re
from dataclasses import dataclass, field
from typing import Annotated, Self

import msgspec

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.chain.rpc import hosted_url
from hydra_node.chain.rpc.greeting import INVITATION_SIZE
from hydra_node.errors import HydraError
from hydra_node.p2p.address import PeerAddress
from hydra_node.p2p.identity import PUBLIC_KEY_SIZE, peer_id_of
from hydra_node.system import release

PREFIX = "hydra://join/"
MAX_PEERS = 8
MAX_LENGTH = 4096
_FOR_COMPUTERS = "/computer="
_PAGE_LINK = re.compile(r"https?://[^/\s]{1,200}/#class=[0-9a-f]{32}")
_INVITATION = re.compile(
    rf"({_PAGE_LINK.pattern}){_FOR_COMPUTERS}({hosted_url.ADDRESSES_PATTERN})/([A-Za-z0-9_-]{{64}})"
)
_Wire = tuple[
    Annotated[str, msgspec.Meta(max_length=64)],
    Annotated[int, msgspec.Meta(ge=1, le=2**53)],
    Annotated[int, msgspec.Meta(ge=0, le=2**53)],
    bytes,
    str,
    str,
    dict[str, str],
    Annotated[list[str], msgspec.Meta(max_length=MAX_PEERS)],
]


class InvalidLinkError(HydraError):
    """A text that was given as a link to a network is incomplete, malformed, or of a kind that admits no computer."""


@dataclass(frozen=True, slots=True)
class JoinLink:
    """The content of a `hydra://join/` link, with which anybody can join a network on a public chain.

    Attributes:
        deployment: The network's chain and contracts.
        peers: The addresses of the peers that a newcomer contacts first.
    """

    deployment: Deployment
    peers: tuple[str, ...]

    def encode(self) -> str:
        """Return the link as text. Raises InvalidLinkError if the deployment does not record how it was created."""
        origin = self.deployment.origin
        if origin is None:
            raise InvalidLinkError("the deployment file has no origin", remedy="use the file that deploying wrote")
        shortest = plan.Parameters.nearest(origin.parameters)
        overrides = {name: str(value) for name, value in shortest.overrides.items()}
        creation = (bytes.fromhex(origin.factory[2:]), origin.parameters["deployer"], shortest.profile, overrides)
        fields = (
            self.deployment.release,
            self.deployment.chain_id,
            self.deployment.block,
            *creation,
            self.peers[:MAX_PEERS],
        )
        return PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(fields)).decode().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Decode an untrusted `hydra://join/` link, and compute the addresses of its contracts from their parameters.

        Raises:
            InvalidLinkError: The link is incomplete or invalid. The message does not quote it.
            OtherReleaseError: The network runs another release of Hydra.
        """
        try:
            if len(text) > MAX_LENGTH or not text.startswith(PREFIX):
                raise ValueError("wrong prefix or length")
            packed = base64.urlsafe_b64decode(text.removeprefix(PREFIX).strip() + "==")
            _require_this_release(packed)
            fields = msgspec.msgpack.decode(packed, type=_Wire)
            version, chain_id, block, factory, deployer, profile, overrides, peers = fields
            values = plan.Parameters(profile, **overrides).values(deployer)
            origin = Origin(factory=f"0x{factory.hex()}", parameters=values)
            addresses = plan.addresses_of(origin.factory, values)
            deployment = Deployment(chain_id=chain_id, block=block, addresses=addresses, origin=origin, release=version)
            return cls(deployment, tuple(str(PeerAddress.parse(each)) for each in peers))
        except release.OtherReleaseError:
            raise
        except ValueError, msgspec.DecodeError, RecursionError, HydraError:
            raise _incomplete() from None


@dataclass(frozen=True, slots=True)
class InvitationLink:
    """The content of the link with which a host invites computers to its network.

    Attributes:
        host_key: The host's public key, by which a member recognizes the host at any address.
        secret: Admits its holder, until the invitation is used up or revoked.
        addresses: Each address at which the host may answer; see `HostAccess`.
        page_link: The beginning of the link. By itself, it only opens the host's page for phones.
    """

    host_key: bytes
    secret: bytes = field(repr=False)
    addresses: tuple[str, ...]
    page_link: str = field(default="", repr=False)

    def encode(self) -> str:
        """Return the invitation as the text of a link, including its secret."""
        secrets = base64.urlsafe_b64encode(self.host_key + self.secret).decode()
        return f"{self.page_link}{_FOR_COMPUTERS}{'+'.join(self.addresses)}/{secrets}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Decode an untrusted invitation to a hosted network. Raises InvalidLinkError, which does not quote it."""
        if _PAGE_LINK.fullmatch(text.strip()):
            raise InvalidLinkError("this link admits only phones", remedy="ask the host for the longer one")
        match = _INVITATION.fullmatch(text.strip())
        if match is None:
            raise _incomplete()
        addresses = tuple(match[2].split("+"))
        secrets = base64.urlsafe_b64decode(match[3])
        link = cls(secrets[:PUBLIC_KEY_SIZE], secrets[-INVITATION_SIZE:], addresses, page_link=match[1])
        try:
            for address in addresses:
                host, port = hosted_url.split_address(address)
                PeerAddress.parse(str(PeerAddress(host, port, peer_id_of(link.host_key))))
        except ValueError, HydraError:
            raise _incomplete() from None
        return link


def parse_link(text: str) -> JoinLink | InvitationLink:
    """Decode an untrusted link to a network on a public chain or to a hosted one. Raises InvalidLinkError."""
    return JoinLink.parse(text) if text.startswith(PREFIX) else InvitationLink.parse(text)


def _require_this_release(packed: bytes) -> None:
    """Raise OtherReleaseError if a link's first field, which no release may move, names another release."""
    match msgspec.msgpack.decode(packed):
        case [str(version), *_] if release.series_of(version) and not release.is_compatible(version):
            raise release.mismatch_error("this link's network", version)


def _incomplete() -> InvalidLinkError:
    return InvalidLinkError(
        "the link is incomplete or invalid",
        expected=f"https://... or {PREFIX}... as printed by hydra-node",
        remedy="copy all of it",
    )
