"""Checks that a traced graph trains the model that its author wrote, run before a sponsor pays for a job.

`comparison` compares the graph's gradient with that of plain PyTorch, which `eager` runs under equal conditions.
`wide_products` lets it multiply with large weights that stay in 16 bits.
`layer_checks` finds two faults that no comparison would show. All of them use ordinary floating-point arithmetic and
tolerances, so they protect a model's author and decide no audit. Start reading at `comparison`.
"""
