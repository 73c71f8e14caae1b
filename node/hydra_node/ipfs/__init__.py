"""Content-addressed storage with the CIDs and formats of IPFS.

`ipld` defines the formats, `blockstore` keeps blocks on disk, and `kubo` offers them through Kubo's RPC API. The
package imports only `system` and `errors`; missing blocks arrive through callbacks that `p2p.host` supplies.
Start reading at `kubo.client.IpfsClient`.
"""
