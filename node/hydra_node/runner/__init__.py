"""A training job on this machine: running its program, storing its steps, and replaying them.

Start at `sandbox`, which runs the job's program in a child process (`sandboxed`) within an `allowance` of time and
memory. `journal` stores the steps, and `disk` keeps them within the node's quota.

For audits, start at `replay`, which decides whether one step is true. `accusations` brings a false step before
the committee. `verification` reads a job's certified steps, and `stretches` replays them all, alone or with
`ray_workers`.

`local_training` trains a job in this process alone, without a chain.
"""
