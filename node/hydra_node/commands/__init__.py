"""The subcommands of `hydra-node`, registered in `hydra_node.cli`. Heavy imports are lazy to keep startup fast."""
