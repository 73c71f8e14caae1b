"""The check of a reward's proof that the contracts make."""

from collections.abc import Sequence
from functools import reduce

from hydra_node.chain.rewards import hash_pair


def verify(root: bytes, leaf_hash: bytes, proof: Sequence[bytes]) -> bool:
    """Return whether `proof` links `leaf_hash` to `root`, like `MerkleProof.verify` on chain."""
    return reduce(hash_pair, proof, leaf_hash) == root
