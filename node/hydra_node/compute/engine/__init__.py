"""The steps of a paid job, as a trainer takes them and as a validator replays them.

A `program` holds the sponsor's graphs, a `model` runs them to make a `contribution`, and the mean of all contributions
advances the `state`. It may import `data`, `exact`, `optim` and `spec`. Start reading at `workload`.
"""
