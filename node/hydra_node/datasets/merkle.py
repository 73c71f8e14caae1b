"""Merkle trees over SHA-256, as in RFC 6962 (Certificate Transparency), section 2.1.

Leaves and inner nodes are hashed in separate domains (0x00, 0x01) to prevent second-preimage attacks.
"""

import hashlib
from collections.abc import Sequence


def root(leaves: Sequence[bytes]) -> bytes:
    """Return the 32-byte root of the Merkle tree over `leaves`. For no leaves, it is the SHA-256 of no bytes."""
    if not leaves:
        return hashlib.sha256(b"").digest()
    if len(leaves) == 1:
        return hashlib.sha256(b"\x00" + leaves[0]).digest()
    left = 1 << ((len(leaves) - 1).bit_length() - 1)  # the largest power of two below the number of leaves
    return hashlib.sha256(b"\x01" + root(leaves[:left]) + root(leaves[left:])).digest()
