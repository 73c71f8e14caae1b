"""From a request to a trained model, as a paid job or on this machine.

`create` tells the story of a paid job: it takes a `request`, makes a `plan`, finds its `price`, and escrows the reward.
`local` trains the same plan without a chain. Both score their `checkpoints` while they train. At the end,
`candidates` compares the best checkpoint with the free baseline, `export` saves the winner, and `evaluating` runs it on
any test set. The scores themselves come from the package `hydra_node.evaluation`.
"""
