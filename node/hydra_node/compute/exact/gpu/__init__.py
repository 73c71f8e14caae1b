"""The executor for GPUs, which gives the bits of `reference`."""
