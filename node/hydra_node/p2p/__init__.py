"""Peer-to-peer networking: how peers find each other, prove who they are, and exchange messages and blocks.

`transport` connects two peers, `nat` gets them past home routers, `dht` finds them, and `node` joins these into
requests by peer ID. On top of it, `exchange` moves blocks and `bulk` moves gradients. The package may import `ipfs`,
`system` and `errors`, and knows nothing of the chain. Start reading at `host.Host.start`, then `node.peer.PeerNode`.
"""
