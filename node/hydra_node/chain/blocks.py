"""The limit of a block on the chains that Hydra runs itself."""

GAS_LIMIT = 60_000_000  # as on Ethereum
