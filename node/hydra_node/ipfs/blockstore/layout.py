"""On-disk layout: block files `ab/abcd...` are named by hex digest and sharded by first byte. Others are ignored."""

from collections.abc import Iterator
from pathlib import Path

from hydra_node.ipfs.ipld.cid import DIGEST_BYTES

_BYTE = "[0-9a-f][0-9a-f]"


def block_path(directory: Path, digest: bytes) -> Path:
    name = digest.hex()
    return directory / name[:2] / name


def shards(directory: Path) -> Iterator[Path]:
    return directory.glob(_BYTE)


def blocks_in(shard: Path) -> Iterator[Path]:
    return shard.glob(shard.name + _BYTE * (DIGEST_BYTES - 1))
