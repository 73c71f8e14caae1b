"""The trainer behind `hydra-node stake-and-train`: it stakes, computes gradients for paid jobs, and claims its pay.

Start with `Trainer.run` in `agent`, which takes part in one job from joining to the last claim. `selection` chooses and
tests that job, with `seat_search` ranking the candidates. `session` trains with the job's swarm, `monitor` follows the
job on the chain, and `options` holds the owner's settings.

A *seat* is a place for a trainer in a job, which the job's validators give out. A *launch* is one run of the job's
swarm between restarts. This package may import `protocol` and the layers below it.
"""
