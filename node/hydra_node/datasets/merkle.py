"""Merkle trees over SHA-256, as in RFC 6962 (Certificate Transparency), section 2.1.

Leaves and inner nodes are hashed in separate domains (0x00, 0x01) to prevent second-preimage attacks.
"""

import hashlib
from collections.abc import Sequence


def root(leaves: Sequence[bytes]) -> bytes:
    """Return the 32-byte root. The root of an empty tree is the SHA-256 of the empty string."""
    if not leaves:
        return hashlib.sha256(b"").digest()
    level = [_leaf(leaf) for leaf in leaves]
    while len(level) > 1:
        level = _parents(level)
    return level[0]


def _leaf(data: bytes) -> bytes:
    return hashlib.sha256(b"\x00" + data).digest()


def _inner(left: bytes, right: bytes) -> bytes:
    return hashlib.sha256(b"\x01" + left + right).digest()


def _parents(level: list[bytes]) -> list[bytes]:
    """Return the parent level. An unpaired last node is promoted unchanged, which yields the RFC 6962 tree."""
    parents = [_inner(level[i], level[i + 1]) for i in range(0, len(level) - 1, 2)]
    if len(level) % 2:
        parents.append(level[-1])
    return parents
