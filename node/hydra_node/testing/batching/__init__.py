"""A simulated heterogeneous cluster and its Gymnasium environment."""
