"""Measurements of speed, cost and quality. `python -m benchmarks` runs them all."""
