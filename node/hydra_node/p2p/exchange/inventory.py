"""What this node holds below a root: its raw blocks in the order of a walk, numbered, in segments of bounded length."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass
from itertools import islice
from threading import Lock

import numpy as np

from hydra_node.p2p.errors import MalformedFrameError
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid, Codec

SEGMENT = 16384
"""Blocks that one download is about; what hangs below a root beyond them is another one (4 GiB of a file each)."""
MAX_SEGMENTS = 65536
_CACHED = 8


@dataclass(frozen=True, slots=True)
class Segment:
    """The raw blocks `number * SEGMENT` and on below `root`, at most SEGMENT of them."""

    root: Cid
    number: int
    leaves: tuple[Cid, ...]

    def __len__(self) -> int:
        return len(self.leaves)


class Inventory:
    """Lists the raw blocks below roots of a store; safe for several threads."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._segments: OrderedDict[tuple[Cid, int], Segment] = OrderedDict()
        self._lock = Lock()

    def segment(self, root: Cid, number: int) -> Segment:
        """One segment, its blocks here or not. Raises BlockNotFoundError unless every block above them is here."""
        with self._lock:
            key = (root, number)
            if key not in self._segments:
                raw = (cid for cid in self._store.walk(root) if cid.codec is Codec.RAW)
                leaves = tuple(islice(raw, number * SEGMENT, (number + 1) * SEGMENT))
                self._segments[key] = Segment(root, number, leaves)
            self._segments.move_to_end(key)
            while len(self._segments) > _CACHED:
                self._segments.popitem(last=False)
            return self._segments[key]

    def held(self, segment: Segment) -> set[int]:
        """The numbers of the blocks that are here."""
        return {number for number, cid in enumerate(segment.leaves) if self._store.has(cid)}


def to_bitmap(numbers: Collection[int], count: int) -> bytes:
    """One bit a block, lowest bit of the first byte first."""
    bits = np.zeros(count, np.uint8)
    bits[list(numbers)] = 1
    return np.packbits(bits, bitorder="little").tobytes()


def from_bitmap(data: bytes | bytearray | memoryview, count: int) -> list[int]:
    """The numbers whose bits are set; raises MalformedFrameError if the length is not that of `count` bits."""
    if len(data) != (count + 7) // 8:
        raise MalformedFrameError(f"a bitmap of {len(data)} bytes", expected=f"{(count + 7) // 8} for {count} blocks")
    bits = np.unpackbits(np.frombuffer(data, np.uint8), count=count, bitorder="little")
    found: list[int] = np.flatnonzero(bits).tolist()
    return found
