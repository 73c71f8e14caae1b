"""The agent behind `hydra-node stake-and-train`."""
