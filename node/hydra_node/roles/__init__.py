"""The participants that a user runs: `sponsor`, `contributor`, `trainer` and `verifier`.

Start with `Trainer.run` in `trainer/agent.py`. Validators are in the package `hydra_validator`. Roles do not import
each other: `participant` has what they share. They report events through a callback, and leave printing to `cli`.
"""
