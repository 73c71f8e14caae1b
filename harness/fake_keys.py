"""Signatures for simulated swarms."""

import hashlib


class FakeKeys:
    """Cheap, insecure per-peer signatures."""

    def __init__(self, me: str) -> None:
        self._me = me

    def sign(self, message: bytes) -> bytes:
        return hashlib.sha256(self._me.encode() + b"\0" + message).digest()

    def verify(self, peer: str, message: bytes, signature: bytes) -> bool:
        return signature == hashlib.sha256(peer.encode() + b"\0" + message).digest()
