"""The subcommands of `hydra-node`, registered in `hydra_node.cli.main`. Heavy imports are lazy to keep startup fast."""
