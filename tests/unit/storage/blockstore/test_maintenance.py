"""The keeper goes on after whatever went wrong with one attempt."""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable

from hydra_node.storage.blockstore import maintenance
from hydra_node.storage.blockstore.fetching import FetchingReader
from hydra_node.storage.blockstore.pins import PinMode
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld.cid import Cid, Codec


async def until(fact: Callable[[], bool]) -> None:
    while True:
        if fact():
            return
        await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def running(store: BlockStore, reader: FetchingReader) -> AsyncIterator[None]:
    """A keeper at work, which must be alive at the end; the body has 30 s."""
    task = asyncio.create_task(maintenance.Maintenance(store, reader).run())
    try:
        async with asyncio.timeout(30):
            yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_what_nobody_keeps_goes_after_a_while(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "COLLECT_SECONDS", 0.01)
    monkeypatch.setattr(maintenance, "SPARED_SECONDS", 0.01)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    kept, loose = (Cid.of(Codec.RAW, data) for data in (b"kept", b"loose"))
    store.put(kept, b"kept")
    store.pin(kept)
    store.put(loose, b"loose")
    async with running(store, FetchingReader(store)):
        await until(lambda: not store.has(loose))
    assert store.has(kept)


async def test_a_raised_limit_is_used_at_once(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "FIRST_PAUSE", 3600)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    data = b"wanted"
    cid = Cid.of(Codec.RAW, data)
    tried = asyncio.Event()

    async def fetch(*wanted: Cid) -> None:
        tried.set()
        store.put_all(dict.fromkeys(wanted, data))

    store.limit(1)
    store.want(cid)
    os.utime(tmp_path, (0, 0))  # long ago: file systems tell times in ticks
    async with running(store, FetchingReader(store, fetch)):
        await tried.wait()
        store.limit(None)
        await until(lambda: not store.wanted())
    assert store.get(cid) == data


async def test_a_full_disk_ends_one_attempt_only(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "FIRST_PAUSE", 0.01)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    data = b"wanted"
    cid = Cid.of(Codec.RAW, data)
    failures = [OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))]

    async def fetch(*wanted: Cid) -> None:
        if failures:
            raise failures.pop()
        store.put_all(dict.fromkeys(wanted, data))

    store.want(cid)
    async with running(store, FetchingReader(store, fetch)):
        await until(lambda: not store.wanted())
    assert store.pins() == {cid: PinMode.RECURSIVE}
