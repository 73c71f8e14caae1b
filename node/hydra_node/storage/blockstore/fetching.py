"""Reading content whose blocks may still be with peers: from the store, or fetched into it first."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import BlockNotFoundError, ContentNotFoundError, CorruptBlockError, InvalidCidError
from hydra_node.storage.ipld import unixfs
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.links import links_of

READ_AHEAD = 16
"""Blocks asked for at once."""


class Fetch(Protocol):
    """Brings blocks from peers into the store, verified; raises ContentNotFoundError when no peer has one.

    It may be called several times at once and is cancelled when the caller's time is up.
    """

    async def __call__(self, *cids: Cid) -> None: ...


class FetchBelow(Protocol):
    """Brings every raw block below a root into the store, which has all blocks above them; raises ContentNotFoundError.

    It is cancelled when the caller's time is up.
    """

    async def __call__(self, root: Cid, /) -> None: ...


class FetchingReader:
    """Async reads over a store with an optional `fetch` for what is missing. Disk work runs in threads.

    With `fetch_below`, what is fetched whole is left to it as soon as all blocks with links are here.
    """

    def __init__(self, store: BlockStore, fetch: Fetch | None = None, fetch_below: FetchBelow | None = None) -> None:
        self._store = store
        self._fetch = fetch
        self._fetch_below = fetch_below

    async def get(self, cid: Cid) -> bytes:
        """A verified block. Raises ContentNotFoundError, or what `fetch` raises."""
        try:
            return await asyncio.to_thread(self._store.get, cid)
        except BlockNotFoundError as error:
            if self._fetch is None:
                raise ContentNotFoundError(f"block {cid} is not found") from error
        except CorruptBlockError:
            if self._fetch is None:
                raise
        await self._fetch(cid)
        try:
            return await asyncio.to_thread(self._store.get, cid)
        except BlockNotFoundError as error:
            raise ContentNotFoundError(f"block {cid} is not found: no peer delivered it") from error

    async def ahead(self, cids: Sequence[Cid]) -> None:
        """Fetch those of `cids` that are missing, all at once."""
        if self._fetch is None:
            return
        missing = await asyncio.to_thread(lambda: [cid for cid in dict.fromkeys(cids) if not self._store.has(cid)])
        if missing:
            await self._fetch(*missing)

    async def file(self, cid: Cid) -> AsyncIterator[bytes]:
        """A file's bytes, a chunk at a time."""
        walk = unixfs.FileWalk(cid)
        near: Sequence[Cid] = ()
        while (wanted := walk.wanted) is not None:
            if wanted not in near:
                near = walk.upcoming(READ_AHEAD)
                await self.ahead(near)
            yield walk.feed(await self.get(wanted))

    async def whole(self, root: Cid) -> None:
        """Bring `root` and every block below it into the store.

        The files that a document links to are sought one by one: who holds them may never have seen the document.
        """
        if self._fetch_below is None:
            await self._bring(root)
            return
        files = [root] if root.codec is Codec.DAG_PB else await self._bring(root, leave=Codec.DAG_PB)
        for file in files:
            await self._bring(file, leave=Codec.RAW)
            await self._fetch_below(file)

    async def _bring(self, root: Cid, *, leave: Codec | None = None) -> list[Cid]:
        """Bring the blocks of a tree one by one, but none of the codec `leave` below the root; those left out."""
        left: list[Cid] = []
        seen = {root.digest}
        frontier = [root]
        while frontier:
            part, frontier = frontier[-READ_AHEAD:], frontier[:-READ_AHEAD]
            await self.ahead(part)
            for cid in part:
                if cid.codec is Codec.RAW and await asyncio.to_thread(self._store.has, cid):
                    continue
                for link in links_of(cid, await self.get(cid)):
                    if link.digest not in seen:
                        seen.add(link.digest)
                        (left if link.codec is leave else frontier).append(link)
        return left

    async def resolve(self, path: str) -> Cid:
        """The CID that `CID`, `/ipfs/CID` or `/ipfs/CID/name/...` stands for."""
        parts = [part for part in path.split("/") if part]
        if parts and parts[0] == "ipfs":
            parts = parts[1:]
        if not parts:
            raise InvalidCidError(f"{path!r} names no content", expected="a CID or /ipfs/CID/path")
        cid = Cid.parse(parts[0])
        for name in parts[1:]:
            entries = {link.name: link.cid for link in unixfs.list_directory(cid, await self.get(cid))}
            if name not in entries:
                raise ContentNotFoundError(f"{path} is not found: no entry {name!r} in {cid}")
            cid = entries[name]
        return cid


def first_error(group: ExceptionGroup[Exception]) -> Exception:
    """The first error in a group of groups."""
    error: Exception = group
    while isinstance(error, ExceptionGroup):
        error = error.exceptions[0]
    return error
