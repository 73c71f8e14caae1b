"""Signing interface of the protocol core."""

from typing import Protocol

from hydra_node.p2p.identity import Identity, verify

DOMAIN = "hydra-collective/1"


class SigningKeys(Protocol):
    """Signs as this peer and verifies other peers' signatures."""

    def sign(self, message: bytes) -> bytes:
        """Return this peer's signature of `message`."""

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        """Return whether `peer` signed `message`; False for malformed input."""


class IdentityKeys:
    """`SigningKeys` backed by a peer's Ed25519 identity."""

    def __init__(self, identity: Identity) -> None:
        self._identity = identity

    def sign(self, message: bytes) -> bytes:
        return self._identity.sign(message, domain=DOMAIN)

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return verify(peer, message, signature, domain=DOMAIN)
