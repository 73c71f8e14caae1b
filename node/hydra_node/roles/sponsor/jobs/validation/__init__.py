"""The validation curve: how a model does on its held-out samples while it trains, measured on the sponsor's machine.

`curve` says which checkpoint is the best and when training has stopped helping. For a paid job, `tracking` tells the
story: `fetching` downloads certified checkpoints into the run's `folder`, and `scoring` runs them.
"""
