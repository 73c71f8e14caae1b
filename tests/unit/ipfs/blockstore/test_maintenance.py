"""Background garbage collection and retries of failed fetches."""

import asyncio
import contextlib
import errno
import os
from collections.abc import AsyncIterator, Callable

from hydra_node.ipfs.blockstore import maintenance
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.tasks import race


async def until(fact: Callable[[], bool]) -> None:
    while True:
        if fact():
            return
        await asyncio.sleep(0.01)


@contextlib.asynccontextmanager
async def running(store: BlockStore, reader: FetchingReader) -> AsyncIterator[None]:
    """Run maintenance around a body with a 30 s timeout, and check that it is still running afterward."""
    task = asyncio.create_task(race(maintenance.complete_pins(store, reader), maintenance.collect_garbage(store)))
    try:
        async with asyncio.timeout(30):
            yield
        assert not task.done()
    finally:
        task.cancel()
        await asyncio.wait([task])


def pin_and_lose(store: BlockStore, data: bytes) -> None:
    cid = Cid.of(Multicodec.RAW, data)
    store.put(cid, data)
    store.pin(cid)
    store._path(cid.digest).unlink()


async def test_unpinned_blocks_are_collected_after_the_grace_period(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "GC_INTERVAL", 0.01)
    monkeypatch.setattr(maintenance, "GC_GRACE_SECONDS", 0.01)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    kept, loose = (Cid.of(Multicodec.RAW, data) for data in (b"kept", b"loose"))
    store.put(kept, b"kept")
    store.pin(kept)
    store.put(loose, b"loose")
    async with running(store, FetchingReader(store)):
        await until(lambda: not store.has(loose))
    assert store.has(kept)


async def test_raising_the_quota_triggers_an_immediate_retry(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "INITIAL_BACKOFF", 3600)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    data = b"wanted"
    cid = Cid.of(Multicodec.RAW, data)
    tried = asyncio.Event()

    async def fetch(*wanted: Cid) -> None:
        tried.set()
        store.put_all(dict.fromkeys(wanted, data))

    pin_and_lose(store, data)
    store.read_quota = lambda: 1
    os.utime(tmp_path, (0, 0))  # backdate, because mtime resolution is coarse
    async with running(store, FetchingReader(store, fetch)):
        await tried.wait()
        store.read_quota = lambda: None
        await until(lambda: store.has(cid))
    assert store.get(cid) == data


async def test_fetch_is_retried_after_a_full_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(maintenance, "INITIAL_BACKOFF", 0.01)
    monkeypatch.setattr(maintenance, "POLL_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    data = b"wanted"
    cid = Cid.of(Multicodec.RAW, data)
    failures = [OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))]

    async def fetch(*wanted: Cid) -> None:
        if failures:
            raise failures.pop()
        store.put_all(dict.fromkeys(wanted, data))

    pin_and_lose(store, data)
    async with running(store, FetchingReader(store, fetch)):
        await until(lambda: store.has(cid))
    assert store.pins() == {cid}


async def test_a_timeout_is_logged_with_its_reason(tmp_path, caplog):
    async def fetch(*wanted: Cid) -> None:
        raise TimeoutError

    store = BlockStore(tmp_path)
    pin_and_lose(store, b"wanted")
    async with running(store, FetchingReader(store, fetch)):
        await until(lambda: "not complete yet" in caplog.text)
    assert "timed out" in caplog.text


async def test_repairs_go_on_after_a_moment_with_too_many_open_files(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(maintenance, "RESTART_SECONDS", 0.01)
    store = BlockStore(tmp_path)
    data = b"wanted"
    failures = [OSError(errno.EMFILE, "Too many open files")]

    def read_quota() -> None:
        if failures:
            raise failures.pop()

    async def fetch(*wanted: Cid) -> None:
        store.put_all(dict.fromkeys(wanted, data))

    pin_and_lose(store, data)
    store.read_quota = read_quota
    async with running(store, FetchingReader(store, fetch)):
        await until(lambda: store.has(Cid.of(Multicodec.RAW, data)))
    assert "cannot check the pinned content now: [Errno 24] Too many open files" in caplog.text
