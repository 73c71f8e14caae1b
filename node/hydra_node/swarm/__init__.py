"""Distributed training from an ordinary PyTorch loop, among peers who trust each other.

The user's thread draws batches from a `member`, which accumulates their gradients. A `network` thread runs
the all-reduce, and hands its results back through the `workload`, which applies them to the `model`. The modules
`dry_run` and `setup` turn everything that would differ from plain PyTorch into an error.

The package may import `compute` and the layers below it, but never `chain`. Start reading at `member.Swarm.batches`.
"""
