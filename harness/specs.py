"""Placeholders for training specs that are written by hand."""

UNKNOWN_DIGEST = "0" * 64
"""The `first_gradient` of a spec that no trainer will check."""
