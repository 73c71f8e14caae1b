"""A simulated heterogeneous cluster."""
