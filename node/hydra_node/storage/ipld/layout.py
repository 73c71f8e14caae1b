"""Where blocks lie: `ab/abcd...`, a file each, named by the hex SHA2-256 digest and sharded by its first byte.

Whatever else is in these folders, such as a file manager's notes, is not the store's and is left alone.
"""

from collections.abc import Iterator
from pathlib import Path

from hydra_node.storage.ipld.cid import DIGEST_BYTES

MAX_BLOCK_BYTES = 2 * 1024 * 1024
"""What IPFS peers exchange at most; larger content is a UnixFS file of many blocks."""
_BYTE = "[0-9a-f][0-9a-f]"


def block_path(directory: Path, digest: bytes) -> Path:
    """Where the block with this digest belongs."""
    name = digest.hex()
    return directory / name[:2] / name


def shards(directory: Path) -> Iterator[Path]:
    """The folders that blocks are in."""
    return directory.glob(_BYTE)


def blocks_in(shard: Path) -> Iterator[Path]:
    """The block files of one folder."""
    return shard.glob(shard.name + _BYTE * (DIGEST_BYTES - 1))
