"""Keep and score the checkpoints of a running job on the sponsor's machine, and stop a job that no longer improves.

Start at `tracker`, which does this for a paid job. It downloads checkpoints from validators into the run's
`folder`, and `scoring` runs them on the held-out rows. The results form the *validation curve*, which the folder holds
too. A local run uses the `folder` as well. For an export, `choice` finds the best checkpoint, and `recomputing`
restores those that this machine lacks.
"""
