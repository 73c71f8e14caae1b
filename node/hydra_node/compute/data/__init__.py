"""Samples, the seekable sampler and its replicated state."""
