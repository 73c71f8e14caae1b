"""A stranger's training job on this machine: the code that trainers, validators and verifiers share.

Start at `sandbox`, which runs the job's program in a child process (`sandboxed`) within an `allowance` of time and
memory. `journal` stores the steps, and `disk` keeps them within the node's quota.

For audits, start at `replay`, which decides whether one step is true. `verification` replays a whole job, and
`accusations` brings a false step before the committee.
"""
