"""Inventory of the raw leaves under a root, indexed in traversal order and split into segments."""

from collections.abc import Collection
from dataclasses import dataclass
from itertools import islice
from threading import Lock

import numpy as np
from cachetools import LRUCache

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Codec
from hydra_node.p2p.errors import MalformedFrameError

SEGMENT = 16384
"""Maximum blocks per segment (4 GiB of file data). Each segment is downloaded separately."""
MAX_SEGMENTS = 65536
_CACHED = 8


@dataclass(frozen=True, slots=True)
class Segment:
    """Up to SEGMENT raw leaves under `root`, starting at index `number * SEGMENT`."""

    root: Cid
    number: int
    leaves: tuple[Cid, ...]

    def __len__(self) -> int:
        return len(self.leaves)


class Inventory:
    """A thread-safe index of the raw leaves under a store's roots."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._segments = LRUCache[tuple[Cid, int], Segment](_CACHED)
        self._lock = Lock()

    def segment(self, root: Cid, number: int) -> Segment:
        """List a segment's leaves, stored or not. Raises BlockNotFoundError if an interior node is missing."""
        with self._lock:
            key = (root, number)
            if key not in self._segments:
                raw = (cid for cid in self._store.walk(root) if cid.codec is Codec.RAW)
                leaves = tuple(islice(raw, number * SEGMENT, (number + 1) * SEGMENT))
                self._segments[key] = Segment(root, number, leaves)
            return self._segments[key]

    def held(self, segment: Segment) -> set[int]:
        """Return the indices of the segment's locally stored blocks."""
        return {number for number, cid in enumerate(segment.leaves) if self._store.has(cid)}


def to_bitmap(numbers: Collection[int], count: int) -> bytes:
    """Encode block indices as a bitmap, least significant bit first."""
    bits = np.zeros(count, np.uint8)
    bits[list(numbers)] = 1
    return np.packbits(bits, bitorder="little").tobytes()


def from_bitmap(data: bytes | bytearray | memoryview, count: int) -> list[int]:
    """Decode a bitmap of `count` bits into indices. Raises MalformedFrameError if its length is wrong."""
    if len(data) != (count + 7) // 8:
        raise MalformedFrameError(f"bitmap has {len(data)} bytes", expected=f"{(count + 7) // 8} for {count} blocks")
    bits = np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little")
    found: list[int] = np.flatnonzero(bits).tolist()
    return found
