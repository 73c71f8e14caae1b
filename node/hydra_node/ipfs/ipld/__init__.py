"""The data formats of IPFS, independent of any store or network.

`cid` names a block by its hash. `unixfs` splits files and directories into blocks, `dag` encodes structured documents
as dag-cbor, and `large_nodes` spreads such a document over several blocks. `links` finds the children of a block in any
of these formats. Start reading at `cid`, then `unixfs`.
"""
