"""What Hydra knows about a chain from its ID: whether it is local, and when one of its blocks is final."""

HOSTED_CHAIN = 0x68796472
"""The chain ID of every hosted network, which is "hydr" in ASCII.

Sharing the ID is safe: a wallet uses another account with each host, so a transaction that was signed for one network
cannot be replayed on another.
"""
# Development chains and hosted ones have a single block producer.
LOCAL_CHAINS = frozenset({1337, 31337, HOSTED_CHAIN})
# Maximum expected reorg depth of known public chains.
DEPTHS = {1: 64, 10: 64, 8453: 64, 42161: 64, 11155111: 64, 137: 128}
DEFAULT_DEPTH = 32
_PUBLIC_SLOWDOWN = 3


def finality_depth(chain_id: int) -> int:
    """Return how many further blocks make a block of this chain final, that is, safe from reorganizations.

    It is zero on development chains and hosted networks, which have a single block producer.
    """
    return 0 if chain_id in LOCAL_CHAINS else DEPTHS.get(chain_id, DEFAULT_DEPTH)


def poll_seconds(chain_id: int, on_devnet: float) -> float:
    """Return the seconds between checks for a pending transaction: `on_devnet`, or three times that on a public chain.

    The endpoints of public chains count requests.
    """
    return on_devnet if chain_id in LOCAL_CHAINS else _PUBLIC_SLOWDOWN * on_devnet
