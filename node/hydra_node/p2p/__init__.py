"""Peer-to-peer networking: how peers find each other, prove who they are, and exchange messages and blocks.

A peer is known by its peer ID, which contains its public key (`identity`), and is dialed at a multiaddr (`address`).
The subpackages build on one another:

- `transport` keeps one authenticated TLS connection to each peer, directly or through a relay.
- `dht` is the distributed hash table in which peers publish their addresses and their content.
- `nat` connects peers that sit behind home routers.
- `node` joins these into `PeerNode`, which sends a request to a peer given only its peer ID.
- `exchange` moves IPFS blocks between peers, and `bulk` moves large payloads such as gradients.

`host` starts a peer together with a block store. `admission` restricts a hosted network to its members, `backoff`
delays repeated dials, and `tasks` has the asyncio helpers. The package knows nothing of the blockchain. Start reading
at `host.Host.start`, then `node.peer.PeerNode`.
"""
