"""Gradient computation, DiLoCo, training state and local checkpoints."""
