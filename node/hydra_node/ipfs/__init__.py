"""IPFS-compatible storage, layered as `kubo` (RPC API) over `blockstore` (disk) over `ipld` (formats)."""
