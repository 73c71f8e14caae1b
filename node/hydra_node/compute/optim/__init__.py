"""Optimizers that give the same bits on every machine. They may import `exact` and `spec`; start at `optimizers`."""
