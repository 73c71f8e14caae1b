"""Merkle trees of cumulative rewards."""
