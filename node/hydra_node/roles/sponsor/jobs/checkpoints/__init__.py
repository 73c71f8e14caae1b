"""Keep and score the checkpoints of a running job on the sponsor's machine, and stop a job that no longer improves.

For a paid job, `tracking` tells the story: `fetching` downloads certified checkpoints into the run's `folder`, and
`scoring` adds them to the validation curve that the folder holds.
"""
