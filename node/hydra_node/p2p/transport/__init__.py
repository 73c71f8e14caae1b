"""Authenticated TLS connections between peers, direct or relayed.

It imports only the top-level modules of `p2p`. Start reading at `manager`, which turns a socket into a `connection`
with a `handshake`.
"""
