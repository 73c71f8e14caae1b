"""The link that `hydra-node invite` prints and `hydra-node join` reads: base64url of a MessagePack array.

It holds a deployment's parameters and no addresses, so it can name only contracts that this release's code created.
The only endpoint that it can hold is a hosted network's, for which a wallet has a separate account.
"""

import base64
import re
from dataclasses import dataclass
from typing import Annotated, Self

import msgspec

from hydra_node.chain.contracts import plan
from hydra_node.chain.deployment import Deployment, Origin
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.chain.rpc import hosted
from hydra_node.errors import HydraError
from hydra_node.p2p.address import PeerAddress

PREFIX = "hydra://join/"
MAX_PEERS = 8
MAX_LENGTH = 4096
_URL = rf"\A({hosted.URL_PATTERN})?\Z"
_Wire = tuple[
    Annotated[str, msgspec.Meta(pattern=_URL)],
    Annotated[int, msgspec.Meta(ge=1, le=2**53)],
    Annotated[int, msgspec.Meta(ge=0, le=2**53)],
    bytes,
    str,
    str,
    dict[str, str],
    Annotated[list[str], msgspec.Meta(max_length=MAX_PEERS)],
]


class InvalidLinkError(HydraError):
    """The text is not a valid join link."""


@dataclass(frozen=True, slots=True)
class JoinLink:
    """A network's deployment, bootstrap peers and hosted URL, which is empty on a public chain."""

    rpc: str
    deployment: Deployment
    peers: tuple[str, ...]

    def encode(self) -> str:
        """Return the link. Raises InvalidLinkError if the URL is invalid."""
        if not re.match(_URL, self.rpc):
            raise InvalidLinkError("invalid RPC URL for a link", expected="that of a shared devnet, or none")
        origin = self.deployment.origin
        if origin is None:
            raise InvalidLinkError("the deployment file has no origin", remedy="use the file that deploying wrote")
        shortest = plan.Parameters.nearest(origin.parameters)
        overrides = {name: str(value) for name, value in shortest.overrides.items()}
        creation = (bytes.fromhex(origin.factory[2:]), origin.parameters["deployer"], shortest.profile, overrides)
        fields = (self.rpc, self.deployment.chain_id, self.deployment.block, *creation, self.peers[:MAX_PEERS])
        return PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(fields)).decode().rstrip("=")

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse an untrusted link. Raises InvalidLinkError, whose message does not quote it."""
        try:
            if len(text) > MAX_LENGTH or not text.startswith(PREFIX):
                raise ValueError("wrong prefix or length")
            packed = base64.urlsafe_b64decode(text.removeprefix(PREFIX).strip() + "==")
            fields = msgspec.msgpack.decode(packed, type=_Wire)
            rpc, chain_id, block, factory, deployer, profile, overrides, peers = fields
            if rpc and chain_id not in LOCAL_CHAINS:
                # Its user would be told to send real funds to an account whose view of the chain the host controls.
                raise ValueError("a host claims a public chain")
            values = plan.Parameters(profile, **overrides).values(deployer)
            origin = Origin(factory=f"0x{factory.hex()}", parameters=values)
            addresses = plan.addresses_of(origin.factory, values)
            deployment = Deployment(chain_id=chain_id, block=block, addresses=addresses, origin=origin)
            return cls(rpc, deployment, tuple(str(PeerAddress.parse(each)) for each in peers))
        except (ValueError, msgspec.DecodeError, RecursionError, HydraError):
            raise InvalidLinkError(
                "the link is incomplete or invalid",
                expected=f"{PREFIX}... as printed by hydra-node invite",
                remedy="copy all of it, and use the same release as its sender",
            ) from None
