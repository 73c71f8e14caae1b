"""The trainer behind `hydra-node stake-and-train`: it stakes, computes gradients and claims its pay.

Start with `Trainer.run` in `agent.py`, which takes part in one job and claims its pay. `selection.py` chooses that
job, and `session.py` trains with a swarm. This package may import `protocol` and the layers below it.
"""
