"""What a training job computes: gradients and optimizer steps that have the same bits on every machine.

`spec` describes a job, `data` chooses its samples, `exact` runs its graphs, `optim` updates its weights, and `engine`
combines them into steps. `fidelity` compares graphs with plain torch.

The package may import `allreduce`, `datasets` and the layers below them, but never `chain`. Start reading at
`engine.workload`.
"""
