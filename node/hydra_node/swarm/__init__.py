"""Distributed training from an ordinary PyTorch loop, among machines that trust each other. No chain is involved.

The user describes a run with a `job`, and draws batches from a `member`, which loads them through `data` and
accumulates their gradients. A `network` thread runs the all-reduce, and hands its results back through the `workload`.
That applies them to the `model`, with the optimizers and schedulers in `update`. `dry_run` turns habits of a loop that
would make the result differ from plain PyTorch into `errors`. Under torchrun, `ranks` joins several processes into
one member.

Start reading at `member.Swarm.batches`. The package may import `compute` and the layers below it, but never `chain`.
"""
