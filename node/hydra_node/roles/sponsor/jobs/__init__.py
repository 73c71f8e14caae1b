"""From a request to a trained model, as a paid job or on this machine.

`create` tells the story of a paid job: it takes a `request`, makes a `plan`, finds its `price`, and escrows the reward.
`local` trains the same plan without a chain. Both draw a `validation` curve, `export` its best checkpoint, and
`evaluate` that if there is a test set.
"""
