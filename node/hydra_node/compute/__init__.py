"""What a training job computes: gradients and optimizer steps that have the same bits on every machine.

Because the results are identical everywhere, a validator can check a trainer by repeating the computation and comparing
two hashes.

- `spec` describes a job: its data, its optimizer and its number of steps.
- `data` chooses the samples of each step, and converts dataset rows to arrays.
- `exact` traces a PyTorch model into a graph, and runs graphs with reproducible arithmetic.
- `optim` updates the weights.
- `engine` combines these parts into training steps, and `inputs` opens a job's files in the block store for it.
- `fidelity` checks that a traced graph computes what plain PyTorch computes.
- `pretrained` builds a transformers model from untrusted files.

The package may import `allreduce`, `datasets` and the layers below them, but never `chain`. Start reading at
`engine.workload`.
"""
