"""Incremental disk usage accounting for the block store."""

import time
from dataclasses import dataclass
from pathlib import Path

from hydra_node.ipfs.blockstore.layout import blocks_in, shards

_MTIME_RESOLUTION_SECONDS = 2.0
"""Shards modified this recently are not cached, because two changes can share one mtime tick."""


@dataclass(frozen=True, slots=True)
class Usage:
    """A block count and total size in bytes."""

    blocks: int
    size: int


class UsageMeter:
    """A per-shard usage cache. Blocks are immutable, so a shard's mtime reflects changes by any process."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cache: dict[str, tuple[int, Usage]] = {}

    def measure(self) -> Usage:
        blocks = size = 0
        for shard in shards(self._directory):
            usage = self._shard(shard)
            blocks += usage.blocks
            size += usage.size
        return Usage(blocks, size)

    def _shard(self, shard: Path) -> Usage:
        changed = shard.stat().st_mtime_ns
        cached = self._cache.get(shard.name)
        if cached is not None and cached[0] == changed:
            return cached[1]
        sizes = [_size(path) for path in blocks_in(shard)]
        usage = Usage(len(sizes), sum(sizes))
        if time.time() - changed / 1e9 > _MTIME_RESOLUTION_SECONDS:
            self._cache[shard.name] = (changed, usage)
        return usage


def _size(path: Path) -> int:
    try:
        return path.stat().st_size
    except FileNotFoundError:
        return 0  # removed concurrently
