"""The node that a wallet's commands share: which process runs it, and what it does for the wallet (decision 0096).

It imports nothing else of `cli`. Start at `election`.
"""
