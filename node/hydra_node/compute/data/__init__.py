"""Which samples a step trains on, and how dataset rows become tensors.

Within `compute`, it imports only `spec`. Start reading at `sampler`, then `sampler_state`.
"""
