"""Content-addressed storage with the formats of IPFS, in which datasets and models are kept.

Content is split into *blocks*, each named by its hash, the *CID*. Blocks link to others by CID and so form a *DAG*. A
*pin* keeps a root and all its descendants from garbage collection.

Start at `blocks.Blocks`, the interface through which other packages store and read content. `ipld` defines the formats,
and `blockstore` keeps blocks on disk. `sandbox_pipe` gives a sandboxed process its job's blocks, and `kubo` speaks the
RPC API of Kubo, the reference implementation of IPFS. `atomic_files` and `threads` are helpers. The package knows
nothing of peers: missing blocks arrive through callbacks that `p2p.host` supplies.
"""
