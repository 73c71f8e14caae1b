"""A development network on one machine: a chain with the contracts, a bootstrap peer, a validator and trainers.

Start reading at `network.Devnet`. `chains` launches the chain, `deployer` gives it contracts and funds, and `services`
and `workers` run the daemons beside it. This package may import `chain`, `p2p` and `ipfs`, but runs
the roles only as programs.
"""
