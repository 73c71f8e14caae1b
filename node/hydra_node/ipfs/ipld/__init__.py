"""The formats of IPFS: CIDs, dag-cbor, dag-pb and UnixFS.

They know neither the store nor the network, and import only `ipfs.errors`. Start reading at `cid`, then `unixfs`.
"""
