"""A local copy of the contracts' history that follows reorgs. Start reading at `store`. May import `abi` and `rpc`."""
