"""The `add` endpoint, which imports a multipart upload as UnixFS in a single batch."""

import os
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import TypeAlias
from urllib.parse import unquote

from aiohttp import BodyPartReader, MultipartReader

from hydra_node.ipfs.blockstore.batch import Batch
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.ipld.unixfs import Entry
from hydra_node.ipfs.kubo.arguments import next_chunk, next_file
from hydra_node.ipfs.threads import to_store_thread

MAX_ENTRIES = 100_000
MAX_NAME_DEPTH = 64
_WRITE_BYTES = 1024 * 1024

_Tree: TypeAlias = dict[str, "Entry | _Tree"]


@dataclass(frozen=True, slots=True)
class Added:
    """One line of the response: an uploaded path and its UnixFS entry."""

    name: str
    entry: Entry


@asynccontextmanager
async def async_batch(store: BlockStore) -> AsyncIterator[Batch]:
    """Wrap `store.batch()` so that its disk I/O runs in threads."""
    batch = store.batch()
    await to_store_thread(batch.__enter__)
    try:
        yield batch
    except BaseException as error:
        await to_store_thread(batch.__exit__, type(error), error, error.__traceback__)
        raise
    await to_store_thread(batch.__exit__, None, None, None)


async def add(store: BlockStore, reader: MultipartReader, max_bytes: int, *, pin: bool) -> list[Added]:
    """Store an upload durably and return its entries, children before parents.

    Raises TooLargeError, QuotaExceededError or MalformedNodeError.
    """
    async with async_batch(store) as batch:
        upload = _Upload(batch.put_verified, max_bytes)
        added = await upload.run(reader)
        if pin:
            for root in upload.roots:
                batch.pin(root)
    return added


class _Upload:
    def __init__(self, put: Callable[[Cid, bytes], None], max_bytes: int) -> None:
        self.roots: list[Cid] = []
        self._put = put
        self._left = self._max_bytes = max_bytes
        self._tree: _Tree = {}
        self._added: list[Added] = []

    async def run(self, reader: MultipartReader) -> list[Added]:
        count = 0
        while (part := await next_file(reader)) is not None:
            count += 1
            if count > MAX_ENTRIES:
                raise TooLargeError("the upload has too many files", expected=f"at most {MAX_ENTRIES}")
            await self._part(part)
        await to_store_thread(self._directories)
        return self._added

    async def _part(self, part: BodyPartReader) -> None:
        kind = part.headers.get("Content-Type", "")
        # Invalid UTF-8 becomes U+FFFD, whether raw or percent-encoded.
        name = unquote(os.fsencode(part.filename or ""))
        if kind == "application/x-directory":
            self._insert(name, {})
        elif kind in ("application/symlink", "application/x-symlink"):
            raise MalformedNodeError(f"{name} is a symbolic link", expected="files and directories")
        else:
            entry = await self._file(part)
            if "/" in name:
                self._insert(name, entry)
            else:
                self.roots.append(entry.cid)
            self._added.append(Added(name or str(entry.cid), entry))

    async def _file(self, part: BodyPartReader) -> Entry:
        writer = unixfs.FileWriter(self._put)
        pending = bytearray()
        while chunk := await next_chunk(part):
            self._left -= len(chunk)
            if self._left < 0:
                raise TooLargeError("the upload is too large", expected=f"at most {self._max_bytes} bytes")
            pending += chunk
            if len(pending) >= _WRITE_BYTES:
                await to_store_thread(writer.write, bytes(pending))
                pending.clear()
        await to_store_thread(writer.write, bytes(pending))
        return await to_store_thread(writer.finish)

    def _insert(self, path: str, value: "Entry | _Tree") -> None:
        parts = path.split("/")
        if len(parts) > MAX_NAME_DEPTH or any(part in ("", ".", "..") for part in parts):
            raise MalformedNodeError(f"invalid upload path {path[:100]!r}", expected="names joined by /")
        tree = self._tree
        for part in parts[:-1]:
            child = tree.setdefault(part, {})
            if isinstance(child, Entry):
                raise MalformedNodeError(f"a parent of {path!r} is a file")
            tree = child
        if isinstance(value, Entry) or parts[-1] not in tree:
            tree[parts[-1]] = value

    def _directories(self) -> None:
        for name, child in self._tree.items():
            entry = child if isinstance(child, Entry) else self._directory(name, child)
            self.roots.append(entry.cid)

    def _directory(self, path: str, tree: _Tree) -> Entry:
        children = {}
        for name, child in tree.items():
            children[name] = child if isinstance(child, Entry) else self._directory(f"{path}/{name}", child)
        entry = unixfs.put_directory(children, self._put)
        self._added.append(Added(path, entry))
        return entry
