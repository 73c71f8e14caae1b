"""The participants that a user runs: `sponsor`, `contributor` and `trainer`.

Start with `Trainer.run` in `trainer/agent.py`. Validators are in the package `hydra_validator`. A role may import
`protocol` and the layers below it. It reports events through a callback, and leaves printing to `cli`.
"""
