"""Distributed training: job specs, sampling, models, optimizers, the training engine and its journal."""
