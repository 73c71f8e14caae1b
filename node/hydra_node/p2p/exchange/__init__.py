"""The exchange of blocks between the stores of peers. It builds on `node` and `ipfs`. Start reading at `blocks`."""
