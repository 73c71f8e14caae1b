"""Confirmation depths by chain ID."""

from __future__ import annotations

# Development chains have a single block producer.
LOCAL_CHAINS = frozenset({1337, 31337})
# Maximum expected reorg depth of known public chains.
DEPTHS = {1: 64, 10: 64, 8453: 64, 42161: 64, 11155111: 64, 137: 128}
DEFAULT_DEPTH = 32


def finality_depth(chain_id: int) -> int:
    """Return the number of confirmations after which a block is final; zero on development chains."""
    return 0 if chain_id in LOCAL_CHAINS else DEPTHS.get(chain_id, DEFAULT_DEPTH)
