"""Sealed submissions: every item in a box of its own, so that a key opens one item and says nothing of the others.

    {"boxes": [box, ...], "schema": {...}}        box = SHA-256(domain, key) + ChaCha20-Poly1305(key, label, features)

The key of item i is derived from the payload's master key (HKDF-Expand, RFC 5869): who has the master key opens
everything, who has the keys of some items opens those. Each key seals one box, so the nonce is zero. The hash in front
of a box commits to its key: ChaCha20-Poly1305 alone would let a contributor make one box that opens to different items
under different keys (Dodis et al., "Fast Message Franking", 2018).

A key travels in an envelope, sealed to the X25519 key of whoever asked for it (HPKE, RFC 9180).
"""

import hashlib
import os
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from hydra_node.datasets import items
from hydra_node.datasets.items import Item, Schema, SchemaLike
from hydra_node.storage.errors import KeyMissingError, MalformedNodeError, MalformedSubmissionError, WrongKeyError
from hydra_node.storage.ipld import dag

KEY_BYTES = 32
_NONCE = bytes(12)
_TAG_BYTES = 16
_LABEL = struct.Struct(">q")
_COMMITMENT_DOMAIN = b"hydra-item-key-1"
_SEALED_START = b"\xa2\x65boxes"
"""Canonical dag-cbor sorts the keys of a map: a sealed payload begins with this, an open one never does."""
_ENVELOPE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


class Keys(msgspec.Struct, frozen=True, omit_defaults=True):
    """What opens a payload: its `master` key, or the keys of single items by their index."""

    master: bytes = b""
    items: dict[int, bytes] = {}

    @classmethod
    def new(cls) -> "Keys":
        """A fresh master key from the operating system."""
        return cls(master=os.urandom(KEY_BYTES))

    def of(self, index: int) -> bytes:
        """The key of one item; raises KeyMissingError."""
        if self.master:
            return HKDFExpand(SHA256(), KEY_BYTES, b"hydra-item" + _LABEL.pack(index)).derive(self.master)
        try:
            return self.items[index]
        except KeyError:
            raise KeyMissingError(
                f"no key opens item {index}", remedy="ask whoever holds the data for access"
            ) from None

    def only(self, indices: Iterable[int]) -> "Keys":
        """The keys of these items, from which no other follows. Raises KeyMissingError."""
        return Keys(items={index: self.of(index) for index in indices})


@dataclass(frozen=True, slots=True)
class SealedPayload:
    """A sealed submission as anybody may read it: the form and the number of its items."""

    schema: Schema
    boxes: tuple[bytes, ...]

    def open(self, keys: Keys, indices: Sequence[int] | None = None) -> tuple[Item, ...]:
        """The items at `indices` (all of them by default). Raises KeyMissingError, WrongKeyError."""
        return tuple(
            _open_box(self.boxes[index], keys.of(index), index)
            for index in (range(len(self.boxes)) if indices is None else indices)
        )


def seal(schema: SchemaLike, sealed: Sequence[Item], keys: Keys) -> bytes:
    """The payload's bytes, the same for the same items and master key. Raises MalformedSubmissionError like `items.pack`."""
    own = Schema.of(schema)
    items.check(own, sealed)
    boxes: list[dag.Node] = [_box(item, keys.of(index)) for index, item in enumerate(sealed)]
    return dag.encode({"schema": own.to_node(), "boxes": boxes})


def is_sealed(payload: bytes) -> bool:
    """Whether a payload's items are in boxes."""
    return payload.startswith(_SEALED_START)


def unpack(data: bytes, *, schema: SchemaLike | None = None, max_items: int = items.MAX_ITEMS) -> SealedPayload:
    """Read a sealed payload, which must have that schema; raises MalformedSubmissionError with the reason."""
    try:
        node = dag.decode(data, max_items + 64)
    except MalformedNodeError as error:
        raise MalformedSubmissionError(f"sealed payload: {error.what}", expected=error.expected) from error
    if not isinstance(node, dict) or set(node) != {"schema", "boxes"}:
        raise MalformedSubmissionError("sealed payload: wrong fields", expected="schema, boxes")
    found = Schema.from_node(node["schema"])
    if schema is not None and found != Schema.of(schema):
        raise MalformedSubmissionError(f"schema: {found}", expected=f"the campaign's, {Schema.of(schema)}")
    size = hashlib.sha256().digest_size + _LABEL.size + items.item_bytes(found) + _TAG_BYTES
    boxes = node["boxes"]
    if not isinstance(boxes, list) or not 1 <= len(boxes) <= max_items:
        raise MalformedSubmissionError("sealed payload: boxes", expected=f"1 to {max_items}")
    whole = tuple(box for box in boxes if isinstance(box, bytes) and len(box) == size)
    if len(whole) != len(boxes):
        raise MalformedSubmissionError("sealed payload: a box of another size", expected=f"{size} bytes")
    return SealedPayload(found, whole)


def new_recipient() -> tuple[X25519PrivateKey, bytes]:
    """A key pair to receive one envelope with: the private half, and the public one as 32 bytes."""
    private = X25519PrivateKey.generate()
    return private, private.public_key().public_bytes_raw()


def put_in_envelope(keys: Keys, recipient: bytes, about: bytes) -> bytes:
    """Seal keys to a recipient's public key; `about` must be the same when it is opened. Raises WrongKeyError."""
    try:
        return _ENVELOPE.encrypt(msgspec.msgpack.encode(keys), X25519PublicKey.from_public_bytes(recipient), about)
    except ValueError as error:
        raise WrongKeyError(f"a recipient's key that is none ({error})", expected="32 bytes of X25519") from error


def open_envelope(envelope: bytes, private: X25519PrivateKey, about: bytes) -> Keys:
    """The keys in an envelope; raises WrongKeyError for one that was sealed to somebody else, or about something else."""
    try:
        return msgspec.msgpack.decode(_ENVELOPE.decrypt(envelope, private, about), type=Keys)
    except (InvalidTag, ValueError) as error:
        raise WrongKeyError("an envelope that this key does not open", remedy="ask for another") from error


def _box(item: Item, key: bytes) -> bytes:
    text = _LABEL.pack(item.label) + item.features
    return _commitment(key) + ChaCha20Poly1305(key).encrypt(_NONCE, text, None)


def _open_box(box: bytes, key: bytes, index: int) -> Item:
    commitment = _commitment(key)
    if not box.startswith(commitment):
        raise WrongKeyError(
            f"the key of item {index} is not the one it was sealed with", remedy="ask somebody else for it"
        )
    try:
        text = ChaCha20Poly1305(key).decrypt(_NONCE, box[len(commitment) :], None)
    except (InvalidTag, ValueError) as error:
        raise WrongKeyError(f"the box of item {index} does not open: it was made wrongly") from error
    return Item(text[_LABEL.size :], _LABEL.unpack_from(text)[0])


def _commitment(key: bytes) -> bytes:
    return hashlib.sha256(_COMMITMENT_DOMAIN + key).digest()
