"""Moves IPFS blocks between the block stores of peers, as Bitswap does in IPFS. Its one module is `blocks`."""
