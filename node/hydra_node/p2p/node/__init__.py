"""A running peer, which sends and serves requests by peer ID. It joins `transport`, `dht` and `nat`.

`peer` has the class `PeerNode`, and is where to start reading. `member_list` keeps the peers of a hosted network
informed of its members. `handler_threads` runs blocking request handlers fairly.
"""
