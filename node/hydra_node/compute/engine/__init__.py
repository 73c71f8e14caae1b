"""The training steps of a job, as a trainer computes them and as a validator recomputes them.

A job's *program* is the folder with its traced graphs and its initial weights. `program` writes and loads that folder,
and `manifest` describes its contents and splits samples into micro-batches. `model` runs the graphs to get a gradient,
which `contribution` prepares for sending. The mean of all trainers' gradients advances the training `state`, which
`serialization` stores. `workload` does all this for the all-reduce, with `shares` to divide the samples among trainers
and `throttle` to limit the use of the CPU. `profiler` estimates memory and time, and `precompile` prepares the kernels.
`frozen_stage` finds the layers that need to run only once for each sample, and `state_cache` keeps their results.
`holders` tells the leader which trainers probably have them.

The package may import `data`, `exact`, `optim` and `spec`. Start reading at `workload`.
"""
