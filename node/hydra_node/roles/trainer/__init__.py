"""The trainer behind `hydra-node stake-and-train`: it stakes, computes gradients and claims its pay.

Start with `Trainer.run` in `agent.py`, which takes part in one job. `selection.py` chooses that job, `session.py`
trains with a swarm, `pay.py` checks and claims the pay, and `scheduler.py` takes job after job. This package may import
`protocol` and the layers below it.
"""
