"""Read files and folders that `ipfs add --inline` has made, whose smallest blocks are written into their own CIDs.

Hydra's `Cid` is always a digest. So each such link is replaced by the digest of its block, and the block is remembered.
"""

from collections.abc import Callable

from hydra_node.ipfs.errors import TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

MAX_BLOCKS = 1_000_000
_IDENTITY = 0x00  # the multihash whose "digest" is the data itself
_PREFIXES = {bytes((1, codec, _IDENTITY)): codec for codec in (Multicodec.RAW, Multicodec.DAG_PB)}
_PREFIX_BYTES = 3
_MAX_BYTES = 128  # as in Kubo


class InlinedBlocks:
    """Wraps a function that returns verified blocks, so that no block has an inlined link.

    The blocks are only for reading, since a changed one no longer hashes to its CID.
    """

    def __init__(self, get: Callable[[Cid], bytes]) -> None:
        self._get = get
        self._blocks: dict[Cid, bytes] = {}

    def __call__(self, cid: Cid) -> bytes:
        """Return the block with this CID. Raises StorageError."""
        block = self._blocks[cid] if cid in self._blocks else self._get(cid)
        if cid.codec is not Multicodec.DAG_PB or not any(prefix in block for prefix in _PREFIXES):
            return block
        return unixfs.replace_links(block, self._by_digest)

    def _by_digest(self, link: bytes) -> bytes:
        codec, rest = _PREFIXES.get(link[:_PREFIX_BYTES]), link[_PREFIX_BYTES:]
        # The length is a varint, which takes a second byte from 128 on.
        block = rest[2:] if rest.startswith(b"\x80\x01") else rest[1:]
        if codec is None or not rest or rest[0] != len(block) or len(block) > _MAX_BYTES:
            return link
        if len(self._blocks) >= MAX_BLOCKS:
            raise TooLargeError("the folder has too many inlined blocks", expected=f"at most {MAX_BLOCKS:,}")
        cid = Cid.of(codec, block)
        self._blocks[cid] = block
        return bytes(cid)
