"""The RPC API of Kubo, the reference implementation of IPFS.

`client` speaks that API with ipfshttpclient, and `bridge` uses it to copy what a user names to and from a Kubo daemon.
With `server`, a Hydra node offers its own blocks to other programs in the same way.
"""
