"""A cache on disk for the slow parts of scoring, so that neither time nor memory piles up until a campaign closes.

A validator encodes each submission when the submission arrives. The final scoring, which must wait for the seed, then
finds the rows here. It also finds most comparisons of photos and recordings, which depend on no seed either.

Every key is a hash of all that its value depends on, given the campaign's policy. The cache therefore changes no score:
a juror that starts with an empty one gets the same bits, only later.

Each value is a file. Two sandboxes may use the cache at once, and they cannot take the locks that a database needs.
"""

import hashlib
import secrets
import zlib
from collections.abc import Callable, Sequence
from dataclasses import fields, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import numpy as np

from hydra_node.datasets.items import Item, item_hash
from hydra_node.system import filesystem
from hydra_validator.scoring import photo_alignment
from hydra_validator.scoring.rows import Rows
from hydra_validator.scoring.sound import fingerprints

PIECE = 256
"""How many items are encoded at a time, which bounds the memory that a large submission or reference set takes."""
_DETAILS_IN_MEMORY = 512  # a recording of 30 s has half a megabyte, and a photo 8 kB
_CHECKSUM_BYTES = 4


class StoredDetail(NamedTuple):
    """A reference to a photo's or recording's data for detecting copies, which a `FeatureStore` keeps on disk.

    That data is too large to hold in memory for every item of a campaign.

    Attributes:
        is_photo: Whether the data is a `photo_alignment.Photo`. Otherwise it is a `fingerprints.Fingerprint`.
        key: The hash under which it is stored.
    """

    is_photo: bool
    key: bytes


class FeatureStore:
    """A cache of the slow parts of scoring one campaign: the encoded items, and the comparisons of photos and
    recordings.

    The cache is in `folder`, which several processes may share, or in memory if that is None. It changes no score.
    """

    def __init__(self, folder: Path | None = None) -> None:
        self._folder = folder
        self._in_memory: dict[bytes, bytes] = {}
        self._detail = lru_cache(_DETAILS_IN_MEMORY)(self._read_detail)

    def rows(self, items: Sequence[Item], encode: Callable[[Sequence[Item]], Rows]) -> Rows:
        """Return `encode(items)`, from the cache if these items were encoded before. There must be at least one item.

        Photos and fingerprints in the result are replaced as by `store_details`. Every call must pass the same encoder.
        """
        return Rows.join([self._piece(items[start : start + PIECE], encode) for start in range(0, len(items), PIECE)])

    def store_details(self, rows: Rows) -> Rows:
        """Move the rows' bulky data for detecting copied photos or recordings to the cache.

        Returns:
            The same rows, with a small `StoredDetail` in the place of each photo or fingerprint.
        """
        return replace(rows, content=np.fromiter(map(self._store_detail, rows.content), object))

    def mismatch(self, new: StoredDetail, earlier: Sequence[StoredDetail]) -> float:
        """Return how unlikely a photo or recording is to be a copy of one of the `earlier` ones: about 0 for a copy.

        This caches the result of `photo_alignment.mismatch` or `fingerprints.mismatch`.
        """
        key = _key(b"mismatch", new.key, *(each.key for each in earlier))
        found: float | None = self._get(key)
        if found is None:
            compare: Callable[[Any, Any], float] = photo_alignment.mismatch if new.is_photo else fingerprints.mismatch
            found = float(compare(self._detail(new), [self._detail(each) for each in earlier]))
            self._put(key, _serialize(found))
        return found

    def _piece(self, items: Sequence[Item], encode: Callable[[Sequence[Item]], Rows]) -> Rows:
        key = _key(b"rows", *map(item_hash, items))
        columns = self._get(key)
        if columns is not None:
            return Rows(*columns)
        rows = self.store_details(encode(items))
        self._put(key, _serialize([getattr(rows, field.name) for field in fields(rows)]))
        return rows

    def _store_detail(self, content: object) -> object:
        if not isinstance(content, photo_alignment.Photo | fingerprints.Fingerprint):
            return content
        value = _serialize(content)
        stored = StoredDetail(isinstance(content, photo_alignment.Photo), _key(b"detail", value))
        self._put(stored.key, value)
        return stored

    def _read_detail(self, stored: StoredDetail) -> photo_alignment.Photo | fingerprints.Fingerprint:
        parts = self._get(stored.key)
        if parts is None and self._folder:
            # Only the item could give the detail back, so the rows that name it must go too.
            filesystem.remove(self._folder)
            raise FileNotFoundError(f"the cache in {self._folder} was damaged; the next attempt rebuilds it")
        return photo_alignment.Photo(*parts) if stored.is_photo else fingerprints.Fingerprint(*parts)

    def _get(self, key: bytes) -> Any:
        """Return a value, or None if it is missing or damaged."""
        try:
            data = _file(self._folder, key).read_bytes() if self._folder else self._in_memory[key]
        except FileNotFoundError, KeyError:
            return None
        # Nothing is flushed to the disk, so a power cut can leave a file with any content.
        checksum, value = data[:_CHECKSUM_BYTES], data[_CHECKSUM_BYTES:]
        return _deserialize(value) if value and checksum == _checksum(value) else None

    def _put(self, key: bytes, value: bytes) -> None:
        data = _checksum(value) + value
        if self._folder is None:
            self._in_memory[key] = data
            return
        file = _file(self._folder, key)
        file.parent.mkdir(parents=True, exist_ok=True)
        draft = file.with_suffix(f".{secrets.token_hex(8)}")
        draft.write_bytes(data)
        draft.replace(file)


def _file(folder: Path, key: bytes) -> Path:
    return folder / key[:1].hex() / key[1:20].hex()  # short, for the 260 characters that a path has on Windows


def _checksum(value: bytes) -> bytes:
    return zlib.crc32(value).to_bytes(_CHECKSUM_BYTES)


def _key(*parts: bytes) -> bytes:
    return hashlib.sha256(b"".join(parts)).digest()


def _serialize(value: object) -> bytes:
    """Return numbers, strings, sequences and arrays as MessagePack. Unlike a pickle, that can hold no code."""

    def extension(array: np.ndarray) -> msgspec.msgpack.Ext:
        cells = array.tolist() if array.dtype == object else array.tobytes()
        return msgspec.msgpack.Ext(0, _serialize([array.dtype.str, array.shape, cells]))

    return msgspec.msgpack.encode(value, enc_hook=extension)


def _deserialize(data: bytes | memoryview) -> Any:
    """Return what `_serialize` has encoded. Sequences become lists, except for the `StoredDetail`s of an array."""

    def array(_code: int, extension: memoryview) -> np.ndarray:
        dtype, shape, cells = _deserialize(extension)
        if isinstance(cells, list):
            return np.fromiter((StoredDetail(*cell) if isinstance(cell, list) else cell for cell in cells), object)
        # The copy is writable. Numba would compile every kernel again for a read-only array.
        return np.frombuffer(cells, dtype).reshape(shape).copy()

    return msgspec.msgpack.decode(data, ext_hook=array)
