"""NAT traversal: how peers behind home routers connect to each other.

`reachability` finds out whether a node can be dialed. If not, it opens a port with `port_mapping`, or advertises
relays. `upgrade` then moves each relayed connection to a direct path, if necessary by `hole_punching`.
"""
