"""Decrypt the submissions that were given to a sealed campaign of Hydra 0.5. No later release seals any.

    {"boxes": [box, ...]}        box = SHA-256(domain, key) + ChaCha20-Poly1305(key, length, item, zeros)

Each item has a key of its own. A node's folder `keys` holds either those of the items that it may read, or a master key
from which all of them are derived.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDFExpand

from hydra_node.datasets import items
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from hydra_node.ipfs.blocks import Blocks


_START = b"\xa1\x65boxes"
_KEY_BYTES, _LENGTH_BYTES, _NONCE = 32, 8, bytes(12)


class _Keys(msgspec.Struct, frozen=True):
    master: bytes = b""
    items: dict[int, bytes] = {}

    def of(self, index: int) -> bytes:
        if not self.master:
            return self.items.get(index, b"")
        return HKDFExpand(SHA256(), _KEY_BYTES, b"hydra-item" + index.to_bytes(8)).derive(self.master)


class _Binary(msgspec.Struct):
    base64: bytes


class _KeyFile(msgspec.Struct):
    keys: _Binary


def is_sealed(payload: bytes) -> bool:
    """Return whether the file of a submission is encrypted."""
    return payload.startswith(_START)


def unseal(payload: bytes, cid: Cid, nodes: Sequence[Path]) -> bytes:
    """Decrypt the file `cid` of a submission with the keys in some nodes' data directories, and pack its items anew.

    An item without a key has no bytes. A sponsor got only the keys of the accepted ones.

    Raises:
        InvalidDataError: None of the nodes has a key.
        MalformedSubmissionError: The file is malformed.
    """
    keys = list(_find_keys(cid, nodes))
    boxes = items.unpack(b"\xa1\x65items" + payload.removeprefix(_START))
    found = [_decrypt(box, [each.of(index) for each in keys]) for index, box in enumerate(boxes)]
    if not any(found):
        remedy = "use the home and the wallet with which Hydra 0.5 has fetched it"
        raise InvalidDataError(f"the submission {cid} is sealed, and this home has no key for it", remedy=remedy)
    return items.pack(found)


@dataclass(frozen=True)
class UnsealingSource:
    """Fetches content through `ipfs`, and decrypts sealed submissions in memory with the keys of the node in `folder`.

    Nothing that is decrypted enters the block store, from which peers could fetch it.
    """

    ipfs: Blocks
    folder: Path

    def cat(self, cid: Cid, max_bytes: int = items.MAX_PAYLOAD_BYTES) -> bytes:
        """Return the contents of a file, or of its decrypted form."""
        data = self.ipfs.cat(cid, max_bytes)
        return unseal(data, cid, [self.folder]) if is_sealed(data) else data

    def block(self, cid: Cid) -> bytes:
        """Return the bytes of a block."""
        return self.ipfs.block(cid)


def _find_keys(cid: Cid, nodes: Sequence[Path]) -> Iterator[_Keys]:
    for file in (file for node in nodes for file in node.glob(f"keys/sealed-{cid}-*.secret")):
        with contextlib.suppress(ValueError):  # another node's copy may be intact
            stored = msgspec.json.decode(filesystem.read_shared(file), type=_KeyFile)
            yield msgspec.msgpack.decode(stored.keys.base64, type=_Keys)


def _decrypt(box: bytes, keys: Sequence[bytes]) -> items.Item:
    for key in keys:
        with contextlib.suppress(InvalidTag, ValueError):
            plain = ChaCha20Poly1305(key).decrypt(_NONCE, box[SHA256.digest_size :], None)
            return plain[_LENGTH_BYTES:][: int.from_bytes(plain[:_LENGTH_BYTES])]
    return b""
