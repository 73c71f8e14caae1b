"""Command-line infrastructure shared by `hydra-node` and `hydra-validator`."""
