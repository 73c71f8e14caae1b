"""Deterministic vector arithmetic, sharding and quantization."""
