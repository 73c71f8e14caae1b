"""A sponsor's data: what its `names` stand for, a job's `training_data`, and its `evaluation` on a test set."""
