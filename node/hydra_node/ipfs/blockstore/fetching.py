"""Read-through access to the block store that fetches missing blocks from peers."""

import threading
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import BlockNotFoundError, ContentNotFoundError, CorruptBlockError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.threads import to_decoding_thread, to_store_thread

READ_AHEAD = 16
"""How many of a file's missing IPFS blocks are requested from peers at a time."""
_LEAVES_PER_BATCH = 4096
_BLOCK_COST = 8192
"""The bytes of content that justify a block: requesting and storing even an empty one takes milliseconds."""
_LINK_COST = 256
"""The bytes of content that justify a link, which every later walk of the DAG decodes again."""
_SPARE_COST = 16_000 * (_BLOCK_COST + _LINK_COST)
"""What a DAG may cost without any content. The dataset of a campaign links to up to 15,000 tiny submissions."""


class Fetch(Protocol):
    """A callback that fetches, verifies and stores blocks, or raises ContentNotFoundError.

    It may be called concurrently and is canceled when the caller times out.
    """

    async def __call__(self, *cids: Cid) -> None: ...


FetchLeaves = Callable[[Cid, Sequence[Cid]], Awaitable[None]]
"""A callback that downloads data blocks of a file from many peers, given the root and their CIDs. It may miss some."""


class DagBudget:
    """Limits the bytes, blocks and links of one DAG while it is downloaded, since a stranger may have built it.

    Blocks count whether or not they were stored before, and in an order that follows from the DAG alone. Every node
    therefore refuses the same DAGs, whatever its store held and whatever arrived first.

    Args:
        store: The store that receives the blocks.
        max_bytes: The most bytes in all blocks together. With 0, there is no limit of any kind.
    """

    def __init__(self, store: BlockStore, max_bytes: int = 0) -> None:
        self._store = store
        self._max_bytes = max_bytes
        self._blocks = 0
        self._bytes = 0
        self._cost = 0
        self._awaited: list[Cid] = []
        self._lock = threading.Lock()

    def expect(self, cids: Sequence[Cid]) -> list[Cid]:
        """Count blocks against the download's limits before they are fetched, and return those that the store lacks.

        All blocks of earlier calls must have arrived. Blocking; raises TooLargeError.
        """
        self.count_arrivals()
        # Only here are the counts the same on every node, because no block is under way.
        if self._max_bytes and self._cost > _SPARE_COST + self._bytes:
            raise TooLargeError("the content has too many blocks or links for its size", remedy="use larger files")
        with self._lock:
            self._cost += _BLOCK_COST * len(cids)
            self._awaited += cids
        self.count_arrivals()  # so that a retry does not add to an oversized download
        return self._store.missing(cids)

    def charge_links(self, count: int) -> None:
        """Count the `count` links of a block against the download's limits.

        The next call of `expect` checks the sum.
        """
        self._cost += _LINK_COST * count

    def count_arrivals(self) -> int:
        """Return how many of the download's blocks are in the store by now, and check their total size.

        Blocking; raises TooLargeError if they have more than `max_bytes`.
        """
        with self._lock:
            sizes = self._store.sizes(self._awaited)
            arrived = [size for size in sizes if size is not None]
            self._bytes += sum(arrived)
            self._blocks += len(arrived)
            self._awaited = [cid for cid, size in zip(self._awaited, sizes, strict=True) if size is None]
        if self._max_bytes and self._bytes > self._max_bytes:
            raise TooLargeError("the content is larger than declared", expected=f"at most {self._max_bytes:,} bytes")
        return self._blocks


class FetchingReader:
    """Reads blocks from the block store in asyncio code, and first fetches from peers those that are missing.

    Args:
        store: The block store, which is accessed in threads.
        fetch: Fetches missing blocks into the store. Without it, only stored blocks can be read.
        fetch_leaves: Lets `fetch_dag` download the data blocks of a large file from many peers at once.
    """

    def __init__(self, store: BlockStore, fetch: Fetch | None = None, fetch_leaves: FetchLeaves | None = None) -> None:
        self._store = store
        self._fetch = fetch
        self._fetch_leaves = fetch_leaves

    async def get(self, cid: Cid) -> bytes:
        """Return a verified block, and fetch it first if it is missing or corrupt. Raises ContentNotFoundError."""
        try:
            return await to_store_thread(self._store.get, cid)
        except BlockNotFoundError as error:
            if self._fetch is None:
                raise ContentNotFoundError(f"block {cid} not found") from error
        except CorruptBlockError:
            if self._fetch is None:
                raise
        await self._fetch(cid)
        try:
            return await to_store_thread(self._store.get, cid)
        except BlockNotFoundError as error:
            raise ContentNotFoundError(f"block {cid} not found: no peer delivered it") from error

    async def prefetch(self, cids: Sequence[Cid]) -> None:
        """Fetch those of `cids` that the store lacks.

        Raises ContentNotFoundError once an attempt brings none of them.
        """
        if self._fetch is None:
            return
        missing = await to_store_thread(self._store.missing, cids)
        while missing:
            try:
                await self._fetch(*missing)
                return
            except ContentNotFoundError:
                # A slow link may deliver only some of the blocks before the others time out.
                before = missing
                missing = await to_store_thread(self._store.missing, missing)
                if missing == before:
                    raise

    async def fetch_dag(self, root: Cid, budget: DagBudget | None = None) -> None:
        """Download the block `root` and all its descendants into the store, without pinning them.

        This follows every link. If another party has named a dag-cbor node, check its shape with a schema first. Files
        linked from a dag-cbor node are looked up separately, since their providers may not have that node.

        Raises:
            TooLargeError: The blocks exceed the `budget`.
            ContentNotFoundError: No peer provides one of the blocks.
        """
        budget = budget or DagBudget(self._store)
        seen = {root}  # for all files, or many of them could each lead through the same large subtree
        is_file = root.codec is Multicodec.DAG_PB
        files = [root] if is_file else await self._fetch_nodes(root, Multicodec.DAG_PB, seen, budget)
        for file in files:
            leaves = await self._fetch_nodes(file, Multicodec.RAW, seen, budget)
            for first in range(0, len(leaves), _LEAVES_PER_BATCH):
                missing = await to_store_thread(budget.expect, leaves[first : first + _LEAVES_PER_BATCH])
                if self._fetch_leaves is not None and missing:
                    await self._fetch_leaves(file, missing)
                for start in range(0, len(missing), READ_AHEAD):
                    await self.prefetch(missing[start : start + READ_AHEAD])
        await to_store_thread(budget.expect, [])

    async def _fetch_nodes(self, root: Cid, skip: Multicodec, seen: set[Cid], budget: DagBudget) -> list[Cid]:
        """Fetch a DAG block by block, except what is `seen` or has the codec `skip`, and return the skipped CIDs."""
        skipped: list[Cid] = []
        frontier = [root]

        def follow(cid: Cid, block: bytes) -> None:
            links = decode_links(cid, block)
            budget.charge_links(len(links))
            for link in links:
                if link not in seen:
                    seen.add(link)
                    destination = skipped if link.codec is skip else frontier
                    destination.append(link)

        while frontier:
            part = frontier[-READ_AHEAD:]
            del frontier[-READ_AHEAD:]
            await self.prefetch(await to_store_thread(budget.expect, part))
            for cid in part:
                await to_decoding_thread(follow, cid, await self.get(cid))
        return skipped


async def feed_block(walk: unixfs.FileWalk, block: bytes) -> bytes:
    """Pass the next block of a UnixFS file to the file's reader, and return the content that the block holds.

    A block with links is decoded in a worker thread, so that a hostile one cannot stall the event loop.
    """
    is_leaf = walk.wanted is not None and walk.wanted.codec is Multicodec.RAW
    return walk.feed(block) if is_leaf else await to_decoding_thread(walk.feed, block)
