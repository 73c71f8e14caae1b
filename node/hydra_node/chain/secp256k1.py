"""Ethereum's signatures through libsecp256k1, for eth-keys, and so for web3 and py-evm.

eth-keys' own arithmetic is pure Python, and takes 6 ms to find the sender of each transaction. Its fast backend needs
coincurve, which cannot be installed on Python 3.14. wallycore has wheels with the same C library.
"""

import wallycore
from eth_keys.backends.native import NativeECCBackend
from eth_keys.datatypes import PrivateKey, PublicKey, Signature
from eth_keys.exceptions import BadSignature

_HEADER = 31
"""Bitcoin's recoverable signatures begin with this number plus `v`."""


class Backend(NativeECCBackend):
    """Signs, recovers and derives keys in C, with the same results as eth-keys' own backend."""

    def ecdsa_sign(self, msg_hash: bytes, private_key: PrivateKey) -> Signature:
        """Return the deterministic signature (RFC 6979) of a 32-byte hash."""
        flags = wallycore.EC_FLAG_ECDSA | wallycore.EC_FLAG_RECOVERABLE
        header, *rest = wallycore.ec_sig_from_bytes(private_key.to_bytes(), msg_hash, flags)
        return Signature(bytes([*rest, header - _HEADER]), backend=self)

    def ecdsa_recover(self, msg_hash: bytes, signature: Signature) -> PublicKey:
        """Return the key that has signed a 32-byte hash. Raises BadSignature if no key can have."""
        recoverable = bytes([_HEADER + signature.v]) + signature.to_bytes()[:-1]
        try:
            return self._public_key(wallycore.ec_sig_to_public_key(msg_hash, recoverable))
        except (ValueError, RuntimeError) as error:
            raise BadSignature("no key has this signature") from error

    def private_key_to_public_key(self, private_key: PrivateKey) -> PublicKey:
        """Return a private key's public key. Raises ValueError if the private key is out of range."""
        return self._public_key(wallycore.ec_public_key_from_private_key(private_key.to_bytes()))

    def _public_key(self, compressed: bytearray) -> PublicKey:
        return PublicKey(bytes(wallycore.ec_public_key_decompress(compressed)[1:]), backend=self)
