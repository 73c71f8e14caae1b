"""Sealed (encrypted) submissions, with one key and one ciphertext ("box") per item for selective disclosure.

    {"boxes": [box, ...]}        box = SHA-256(domain, key) + ChaCha20-Poly1305(key, length, item, zeros)

Every item is padded to the largest that the campaign admits. Its length would otherwise give away its label, its group,
or the sentence that was read, since anybody can fetch the boxes and the policy lists the candidates.

Item keys are derived from the payload's master key (HKDF-Expand, RFC 5869). Each encrypts one message, so the nonce is
zero. The hash prefix is a key commitment: ChaCha20-Poly1305 alone would let a contributor craft a ciphertext that
decrypts to different items under different keys (Dodis et al., "Fast Message Franking", 2018).

Keys are transferred in envelopes encrypted to the requester's X25519 key (HPKE, RFC 9180).
"""

import hashlib
import os
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import KeyMissingError, MalformedSubmissionError, WrongKeyError
from hydra_node.datasets.items import Item
from hydra_node.ipfs.ipld import dag

KEY_BYTES = 32
_NONCE = bytes(12)
_TAG_BYTES = 16
_INTEGER = struct.Struct(">Q")
_COMMITMENT_DOMAIN = b"hydra-item-key-1"
_SEALED_START = b"\xa1\x65boxes"
"""Sealed payloads start with this prefix and plaintext payloads never do."""
_MAX_ENVELOPE_BYTES = items.MAX_ITEMS * (KEY_BYTES + 8) + 256
# Python does not randomize the hashes of integers, so unbounded keys can make a dict take quadratic time to build.
_Index = Annotated[int, msgspec.Meta(ge=0, lt=items.MAX_ITEMS)]
_ENVELOPE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


class Keys(msgspec.Struct, frozen=True, omit_defaults=True):
    """A payload's decryption keys: either the `master` key or individual item keys by index."""

    master: bytes = b""
    items: dict[_Index, bytes] = {}

    @classmethod
    def new(cls) -> "Keys":
        return cls(master=os.urandom(KEY_BYTES))

    def of(self, index: int) -> bytes:
        """Return the key of item `index`. Raises KeyMissingError."""
        if self.master:
            return HKDFExpand(SHA256(), KEY_BYTES, b"hydra-item" + _INTEGER.pack(index)).derive(self.master)
        try:
            return self.items[index]
        except KeyError:
            raise KeyMissingError(f"missing key for item {index}", remedy="ask a key holder for access") from None

    def blind(self, digest: bytes) -> bytes:
        """Return what may be published in place of a digest of the payload's items. It needs the `master` key.

        A vote, a label or a short form has so few possible values that anybody could try them all against the digest.
        """
        assert self.master
        return HKDFExpand(SHA256(), KEY_BYTES, b"hydra-digest" + digest).derive(self.master)

    def only(self, indices: Iterable[int]) -> "Keys":
        """Return keys that decrypt only the given items. Raises KeyMissingError."""
        return Keys(items={index: self.of(index) for index in indices})


@dataclass(frozen=True, slots=True)
class SealedPayload:
    """An encrypted submission. Only its item count is public."""

    boxes: tuple[bytes, ...]

    def open(self, keys: Keys, indices: Sequence[int] | None = None) -> tuple[Item, ...]:
        """Decrypt the items at `indices` (default: all). Raises KeyMissingError or WrongKeyError."""
        if indices is None:
            indices = range(len(self.boxes))
        return tuple(_decrypt_item(self.boxes[index], keys.of(index), index) for index in indices)


def seal(columns: Sequence[Column], sealed: Sequence[Item], keys: Keys) -> bytes:
    """Encrypt and encode the items of a campaign with these `columns`, deterministically for a given master key."""
    size = items.max_bytes(columns)
    boxes: list[dag.Node] = [_encrypt_item(item, size, keys.of(index)) for index, item in enumerate(sealed)]
    return dag.encode({"boxes": boxes})


def is_sealed(payload: bytes) -> bool:
    return payload.startswith(_SEALED_START)


def unpack(data: bytes, *, max_items: int = items.MAX_ITEMS) -> SealedPayload:
    """Decode an untrusted sealed payload. Raises MalformedSubmissionError."""
    boxes = items.unpack(data, max_items=max_items, field="boxes")
    least = hashlib.sha256().digest_size + _INTEGER.size + _TAG_BYTES
    if not all(least <= len(box) == len(boxes[0]) for box in boxes):
        raise MalformedSubmissionError("sealed payload: invalid box size", expected=f"one size, from {least} bytes")
    return SealedPayload(boxes)


def new_recipient() -> tuple[X25519PrivateKey, bytes]:
    """Generate an ephemeral private key and its 32-byte public key for receiving one envelope."""
    private = X25519PrivateKey.generate()
    return private, private.public_key().public_bytes_raw()


def seal_envelope(keys: Keys, recipient: bytes, context: bytes) -> bytes:
    """Encrypt keys to a recipient's public key, bound to `context`. Raises WrongKeyError."""
    try:
        return _ENVELOPE.encrypt(msgspec.msgpack.encode(keys), X25519PublicKey.from_public_bytes(recipient), context)
    except ValueError as error:
        raise WrongKeyError(f"invalid recipient key ({error})", expected="a 32-byte X25519 key") from error


def open_envelope(envelope: bytes, private: X25519PrivateKey, context: bytes) -> Keys:
    """Decrypt an envelope. Raises WrongKeyError if the recipient or `context` does not match."""
    if len(envelope) > _MAX_ENVELOPE_BYTES:
        raise WrongKeyError(f"a key envelope has {len(envelope):,} bytes", expected=f"at most {_MAX_ENVELOPE_BYTES:,}")
    try:
        return msgspec.msgpack.decode(_ENVELOPE.decrypt(envelope, private, context), type=Keys)
    except (InvalidTag, ValueError, RecursionError) as error:
        raise WrongKeyError("cannot decrypt the key envelope", remedy="request the keys again") from error


def _encrypt_item(item: Item, size: int, key: bytes) -> bytes:
    plaintext = _INTEGER.pack(len(item)) + item.ljust(size, b"\0")
    return _commitment(key) + ChaCha20Poly1305(key).encrypt(_NONCE, plaintext, None)


def _decrypt_item(box: bytes, key: bytes, index: int) -> Item:
    commitment = _commitment(key)
    if not box.startswith(commitment):
        raise WrongKeyError(f"key commitment mismatch for item {index}", remedy="request the key from another peer")
    try:
        plaintext = ChaCha20Poly1305(key).decrypt(_NONCE, box[len(commitment) :], None)
    except (InvalidTag, ValueError) as error:
        raise WrongKeyError(f"cannot decrypt item {index}: the ciphertext is invalid") from error
    length = int.from_bytes(plaintext[: _INTEGER.size])
    return plaintext[_INTEGER.size :][:length]


def _commitment(key: bytes) -> bytes:
    return hashlib.sha256(_COMMITMENT_DOMAIN + key).digest()
