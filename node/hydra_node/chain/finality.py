"""Confirmation depths, and how often a pending transaction is looked for, by chain ID."""

HOSTED_CHAIN = 0x68796472
"""The chain ID of every hosted network: "hydr" in ASCII. Accounts differ between hosts, so nothing can be replayed."""
# Development chains and hosted ones have a single block producer.
LOCAL_CHAINS = frozenset({1337, 31337, HOSTED_CHAIN})
# Maximum expected reorg depth of known public chains.
DEPTHS = {1: 64, 10: 64, 8453: 64, 42161: 64, 11155111: 64, 137: 128}
DEFAULT_DEPTH = 32
_PUBLIC_SLOWDOWN = 3


def finality_depth(chain_id: int) -> int:
    """Return the number of confirmations after which a block is final; zero on development chains."""
    return 0 if chain_id in LOCAL_CHAINS else DEPTHS.get(chain_id, DEFAULT_DEPTH)


def poll_seconds(chain_id: int, on_devnet: float) -> float:
    """Return the pause between polls. It is longer on a public chain, whose endpoints count requests."""
    return on_devnet if chain_id in LOCAL_CHAINS else _PUBLIC_SLOWDOWN * on_devnet
