"""Bit-reproducible optimizers."""
