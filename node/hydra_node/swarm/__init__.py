"""`Swarm`: distributed training from an ordinary PyTorch loop."""
