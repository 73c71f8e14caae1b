"""A development network on one machine: a chain with the contracts, a bootstrap peer, a validator and trainers.

Start at `network.Devnet`, which starts and stops all of it. `chains` launches the chain, whose prefunded accounts come
from `accounts`, and `deployer` gives it contracts and hands out funds. `services` runs the bootstrap peer, and
`workers` the validator and the trainers. `network_file` tells other commands where the devnet is.

`embedded_chain` runs the default chain, which is `chain.embedded`. This package may import `chain`, `p2p` and `ipfs`,
but runs validators and trainers only as separate programs.
"""
