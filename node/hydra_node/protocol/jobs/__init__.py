"""The rules of a training job, shared by its trainers, its validators and anyone who verifies it.

Trainers sign every step. The job's *committee* of validators checks the steps, and certifies them on chain in runs that
are called *segments*. Start at `segments`, which defines a signed step, and `certified_head`, which says how many steps
are certified.

- `registration` lets a trainer stake and join, and `seats` tells who has one of the job's limited places.
- `certification_timing` sets how often the committee certifies, and how far trainers may work ahead of it.
- `deterrence` states when cheating loses money. `estimate` predicts a job's time and disk use, and `pricing` derives
  the default terms from both.
- `accusation_outcome` follows an accusation of cheating.
- `job_files` downloads a job's spec, inputs and final model, and `peer_discovery` finds peers through the chain.

The code that runs and replays a job is in `hydra_node.runner`.
"""
