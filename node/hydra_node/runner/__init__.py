"""Runs a training job on this machine: it executes the job's program, stores its steps, and replays them for audits.

Start at `sandbox`, which runs a stranger's program in a child process (`sandboxed`) within a `budget`.
`journal` stores recent steps and exchanges them with peers, `checkpoints` keeps whole training states, and `disk` holds
a trainer's files within the node's quota.

For audits, start at `replay`, which recomputes one step and names whoever signed something false. `accusations` brings
such a step before the job's validators. `verification` replays all certified steps of a job, alone or with
`ray_workers`.

`local_training` trains a job in this process alone, without a chain.
"""
