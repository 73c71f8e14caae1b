"""Authenticated TLS connections between peers: framing, multiplexing, relays and the peer store."""
