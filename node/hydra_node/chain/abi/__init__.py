"""Translation between the EVM's bytes and Python. Start reading at `codec`. May import `rpc`, but sends nothing."""
