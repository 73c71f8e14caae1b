"""Read-through access to the block store that fetches missing blocks from peers."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import BlockNotFoundError, ContentNotFoundError, CorruptBlockError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_links
from hydra_node.ipfs.threads import to_store_thread

READ_AHEAD = 16
"""Number of blocks requested at a time."""


class Fetch(Protocol):
    """A callback that fetches, verifies and stores blocks, or raises ContentNotFoundError.

    It may be called concurrently and is canceled when the caller times out.
    """

    async def __call__(self, *cids: Cid) -> None: ...


FetchLeaves = Callable[[Cid, Sequence[Cid]], Awaitable[None]]
"""A callback that downloads the missing leaves of a root from that root's providers, but may leave some out."""


class FetchingReader:
    """An async block reader that runs disk I/O in threads.

    Missing blocks come from `fetch`. If `fetch_leaves` is given, `fetch_dag` uses it to download leaves in bulk.
    """

    def __init__(self, store: BlockStore, fetch: Fetch | None = None, fetch_leaves: FetchLeaves | None = None) -> None:
        self._store = store
        self._fetch = fetch
        self._fetch_leaves = fetch_leaves

    async def get(self, cid: Cid) -> bytes:
        """Return a verified block. Raises ContentNotFoundError and propagates errors from `fetch`."""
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
        """Fetch the missing blocks among `cids`, for as long as some of them arrive."""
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

    async def file(self, cid: Cid) -> AsyncIterator[bytes]:
        """Yield the chunks of a UnixFS file."""
        walk = unixfs.FileWalk(cid)
        window: Sequence[Cid] = ()
        while (wanted := walk.wanted) is not None:
            if wanted not in window:
                window = walk.upcoming(READ_AHEAD)
                await self.prefetch(window)
            yield walk.feed(await self.get(wanted))

    async def fetch_dag(self, root: Cid) -> None:
        """Fetch `root` and all its descendants.

        Files linked from a dag-cbor node are looked up separately, since their providers may not have that node.
        """
        files = [root] if root.codec is Multicodec.DAG_PB else await self._fetch_blocks(root, skip=Multicodec.DAG_PB)
        for file in files:
            leaves = await self._fetch_blocks(file, skip=Multicodec.RAW)
            missing = await to_store_thread(self._store.missing, leaves)
            if self._fetch_leaves is not None and missing:
                await self._fetch_leaves(file, missing)
            for start in range(0, len(missing), READ_AHEAD):
                await self.prefetch(missing[start : start + READ_AHEAD])

    async def _fetch_blocks(self, root: Cid, *, skip: Multicodec) -> list[Cid]:
        """Fetch a DAG block by block, skipping descendants with the codec `skip`, and return the skipped CIDs."""
        skipped: list[Cid] = []
        seen = {(root.codec, root.digest)}
        frontier = [root]
        while frontier:
            part, frontier = frontier[-READ_AHEAD:], frontier[:-READ_AHEAD]
            await self.prefetch(part)
            for cid in part:
                for link in decode_links(cid, await self.get(cid)):
                    if (link.codec, link.digest) not in seen:
                        seen.add((link.codec, link.digest))
                        destination = skipped if link.codec is skip else frontier
                        destination.append(link)
        return skipped


def first_error(group: ExceptionGroup[Exception]) -> Exception:
    """Return the first leaf of a nested exception group."""
    error: Exception = group
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error
