"""Which samples each training step uses, and how dataset rows become the arrays that a model's graphs read.

`sampler` defines a job's shuffled order of samples, and `sampler_state` tracks which positions in that order have been
trained on. `feeds` converts rows to arrays, and `samples` holds them and splits off the validation set.

Within `compute`, this package imports only `spec`. Start reading at `sampler`, then `sampler_state`.
"""
