"""What each kind of participant does, from start to finish.

A `sponsor` pays for a model or for data, a `contributor` submits data, a `trainer` computes gradients, and a `verifier`
recomputes a job to check it. Validators are in the separate package `hydra_validator`.

The roles never import each other: `participant` has what they share, such as tokens and joining a network. They report
events through a callback and never print, so the command line, the Python API and the dashboard all run the same code.
Start at `Trainer.run` in `trainer`, or at `create_job` in `sponsor.jobs.create`.
"""
