"""A development network on one machine: a chain with the contracts, a bootstrap peer and, if wanted, workers.

Start reading at `lifecycle.up`, which `hydra-node devnet up` calls. `chains` launches the chain, `services` and
`workers` run the daemons beside it, and `proxy` shares it with a LAN. The demos use `supervisor` instead, whose
processes end with the command. This package may import `chain`, `p2p` and `ipfs`, but runs the roles only as programs.
"""
