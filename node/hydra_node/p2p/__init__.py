"""Peer-to-peer networking: identity, secure transport, Kademlia discovery and block exchange."""
