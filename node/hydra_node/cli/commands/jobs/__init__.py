"""The commands of `hydra-node job`, in three modules, so that each imports only what it needs."""
