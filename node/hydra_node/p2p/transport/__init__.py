"""Authenticated TLS connections between peers, direct or relayed.

`manager` listens, dials, and keeps one `connection` to each peer. It gets sockets from `tcp`, or through another peer's
`relay`, and authenticates them with a `handshake`. A connection carries many messages at once as `frames`. `peerstore`
remembers addresses, and `probe` tests a peer's port. `rate_limit` and `upload_scheduler` share this node's resources
among its peers. Start reading at `manager.Transport`.
"""
