"""`Blocks`, the interface through which blocking code stores and reads files and documents by their CIDs."""

import io
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from hydra_node.ipfs.errors import (
    ContentNotFoundError,
    StorageError,
    TooLargeError,
)
from hydra_node.ipfs.ipld import dag, large_nodes, unixfs
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_node
from hydra_node.ipfs.ipld.unixfs import UnixfsKind, import_tree

MAX_LISTING_BYTES = 4 * MAX_BLOCK_BYTES  # of the root blocks of a directory's entries, which state their sizes
DEFAULT_TIMEOUT = 60.0
DEFAULT_MAX_BYTES = 256 * 1024 * 1024
_BLOCKS_PER_REQUEST = 16


class DirectoryEntry(NamedTuple):
    """A file or subdirectory in an IPFS directory. For a file, `size` is the size of its content in bytes."""

    name: str
    cid: Cid
    size: int
    kind: UnixfsKind


class StallTimer:
    """Fails a transfer that gains less than one full block in `seconds`, so that tiny blocks cannot prolong it."""

    def __init__(self, cid: Cid, seconds: float) -> None:
        self._cid = cid
        self._seconds = seconds
        self._reset()

    def _reset(self) -> None:
        self._received = 0
        self._deadline = time.monotonic() + self._seconds

    def advance(self, size: int) -> None:
        """Count `size` further bytes. Raises ContentNotFoundError if the transfer has stalled."""
        self._received += size
        if self._received >= unixfs.CHUNK_BYTES:
            self._reset()
        if time.monotonic() > self._deadline:
            raise self.failure(self._cid)

    @staticmethod
    def failure(cid: Cid) -> ContentNotFoundError:
        """Return the error of a transfer that has stalled."""
        what = f"no peer provided {cid} before the deadline"
        return ContentNotFoundError(what, remedy="check that a provider is online")


class Blocks(ABC):
    """Content-addressed storage. A subclass reads, writes and pins single blocks, and this class builds on that.

    All methods block, and several threads may call them.

    Attributes:
        timeout: Seconds allowed without progress, so a transfer of any size completes while data keeps arriving.
            Fetched blocks stay in the store, so repeating a call resumes it. A method's `timeout` overrides it.
    """

    timeout = DEFAULT_TIMEOUT

    @abstractmethod
    def block(self, cid: Cid, *, timeout: float | None = None) -> bytes:
        """Return the verified bytes of one block. Raises ContentNotFoundError if it cannot be had."""

    @abstractmethod
    def put_blocks(self, codec: Multicodec, blocks: dict[Cid, bytes]) -> None:
        """Store several blocks of one codec, without pinning them."""

    @abstractmethod
    def pin(self, cid: Cid, *, max_bytes: int = 0, timeout: float | None = None) -> None:
        """Download whatever is missing of `cid` and its descendants, and protect them from garbage collection.

        A node raises TooLargeError if the distinct blocks exceed `max_bytes`, or are too many for their size, however
        many of them it had before. With `max_bytes` 0, there is no limit.
        """

    @abstractmethod
    def unpin(self, cid: Cid) -> None:
        """Remove a pin, allowing garbage collection. Raises StorageError if `cid` is not pinned."""

    # Files

    def add(self, content: bytes | Path | Iterable[memoryview], *, pin: bool = True) -> Cid:
        """Store a file or a directory durably in IPFS, and return its root CID.

        Args:
            content: Bytes, the path of a file or directory, or chunks of a file to stream one at a time.
            pin: Whether to protect the content from garbage collection.
        """
        leaves: dict[Cid, bytes] = {}

        def flush() -> None:
            if leaves:
                self.put_blocks(Multicodec.RAW, leaves)
                leaves.clear()

        def put(cid: Cid, block: bytes) -> None:
            if cid.codec is not Multicodec.RAW:
                flush()  # a sandbox may link only to blocks that it has already written
                self.put_block(cid, block)
                return
            leaves[cid] = block
            if len(leaves) == _BLOCKS_PER_REQUEST:
                flush()

        root = _split_into_blocks(content, put)
        flush()
        if pin:
            self.pin(root)
        return root

    def cat(self, cid: Cid, max_bytes: int = DEFAULT_MAX_BYTES, *, timeout: float | None = None) -> bytes:
        """Return the verified contents of the UnixFS file `cid`.

        Missing blocks are fetched one after another. To download a large file from several peers at once, `pin` it
        first.

        Raises:
            TooLargeError: The file exceeds `max_bytes`.
            MalformedNodeError: `cid` is not a valid UnixFS file.
            CorruptBlockError: The node returned data that does not match the CID.
        """
        content = io.BytesIO()
        content.writelines(self.chunks(cid, max_bytes, timeout=timeout))
        return content.getvalue()

    def chunks(
        self, cid: Cid, max_bytes: int, *, timeout: float | None = None, get: Callable[[Cid], bytes] | None = None
    ) -> Iterator[bytes]:
        """Yield the verified contents of the UnixFS file `cid`, block by block. Raises as `cat` does.

        The blocks come from `get`, if that is given, and otherwise from the method `block`.
        """
        # Kubo's own `cat` returns only the content, which cannot be verified without knowing how it was chunked.
        walk = unixfs.FileWalk(cid, max_bytes)
        timer = StallTimer(cid, self._seconds(timeout))
        while walk.wanted is not None:
            chunk = walk.feed(get(walk.wanted) if get else self.block(walk.wanted, timeout=timeout))
            timer.advance(len(chunk))
            yield chunk

    def ls(self, cid: Cid, max_entries: int = unixfs.MAX_LINKS) -> list[DirectoryEntry]:
        """Return a directory's entries in name order, or an empty list for a file. Raises as `cat` does."""
        if cid.codec is not Multicodec.DAG_PB:
            return []
        node = unixfs.read_node(cid, self.block(cid))
        if node.kind is not UnixfsKind.DIRECTORY:
            return []
        if len(node.links) > max_entries:
            raise TooLargeError(f"{cid} has {len(node.links):,} entries", expected=f"at most {max_entries:,}")
        entries = []
        allowance = MAX_LISTING_BYTES
        timer = StallTimer(cid, self.timeout)
        for link in node.links:
            if link.cid.codec is not Multicodec.DAG_PB:
                entries.append(DirectoryEntry(link.name, link.cid, link.total_size, UnixfsKind.FILE))
                continue
            block = self.block(link.cid)
            timer.advance(len(block))
            allowance -= len(block)
            if allowance < 0:
                raise TooLargeError(
                    f"the entries of {cid} are too large", expected=f"at most {MAX_LISTING_BYTES} bytes"
                )
            child = unixfs.read_node(link.cid, block)
            entries.append(DirectoryEntry(link.name, link.cid, child.size, child.kind))
        return entries

    # Documents

    def put_node(self, node: dag.Node, *, pin: bool = True) -> Cid:
        """Store a dag-cbor node of at most 2 MiB and return its CID. `Cid` values become links."""
        data = dag.encode(node)
        if len(data) > MAX_BLOCK_BYTES:
            raise TooLargeError(f"node of {len(data)} bytes is too large", expected=f"at most {MAX_BLOCK_BYTES}")
        return self.put_block(Cid.of(Multicodec.DAG_CBOR, data), data, pin=pin)

    def put_large_node(self, node: Mapping[str, dag.Node], *, keep: Collection[str] = (), pin: bool = True) -> Cid:
        """Store a dag-cbor map that may exceed one block, and return its root's CID. `large_nodes.read` reads it.

        Long lists are moved to further blocks, except those under the keys in `keep`.
        """
        return self.put_node(large_nodes.split(node, partial(self.put_node, pin=False), keep), pin=pin)

    def get_node(self, cid: Cid, *, timeout: float | None = None) -> dag.Node:
        """Fetch the dag-cbor document `cid`, and return it decoded. Raises CorruptBlockError or MalformedNodeError."""
        return decode_node(cid, self.block(cid, timeout=timeout))[0]

    def put_block(self, cid: Cid, data: bytes, *, pin: bool = False) -> Cid:
        """Store a block and return its CID. Raises CorruptBlockError if `data` does not match `cid`."""
        cid.verify(data)
        self.put_blocks(cid.codec, {cid: data})
        if pin:
            self.pin(cid)
        return cid

    def _seconds(self, timeout: float | None) -> float:
        return self.timeout if timeout is None else timeout


def _split_into_blocks(content: bytes | Path | Iterable[memoryview], put: unixfs.Put) -> Cid:
    if isinstance(content, Path):
        try:
            return import_tree(content, put).cid
        except OSError as error:
            reason = error.strerror or error
            raise StorageError(f"{content} cannot be read ({reason})", remedy="check the path") from error
    writer = unixfs.FileWriter(put)
    chunks = [memoryview(content)] if isinstance(content, bytes) else content
    for chunk in chunks:
        writer.write(chunk)
    return writer.finish().cid
