"""Peer identities that are the same in every run."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from hydra_node.p2p.identity import Identity


def seeded_identity(seed: bytes) -> Identity:
    """Return the identity whose private key is the 32 bytes of `seed`."""
    return Identity(Ed25519PrivateKey.from_private_bytes(seed))
