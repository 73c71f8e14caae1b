import contextlib
import io
import os
import threading
from pathlib import Path

import pytest

from hydra_node.storage.blockstore.pins import PinMode
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import (
    BlockNotFoundError,
    CorruptBlockError,
    NotPinnedError,
    QuotaExceededError,
    StorageError,
    TooLargeError,
)
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.layout import MAX_BLOCK_BYTES
from tests.support.storage.known_content import CHUNK, content


@pytest.fixture
def store(tmp_path):
    return BlockStore(tmp_path / "store")


def _raw(data: bytes) -> Cid:
    return Cid.of(Codec.RAW, data)


def _put(store: BlockStore, data: bytes) -> Cid:
    store.put(_raw(data), data)
    return _raw(data)


def _file(store: BlockStore, data: bytes, *, pin: bool) -> Cid:
    with store.batch() as batch:
        cid = unixfs.import_file(io.BytesIO(data), batch.put)
        if pin:
            batch.pin(cid)
    return cid


def _damage(store: BlockStore, cid: Cid) -> None:
    path = store._path(cid.digest)
    data = bytearray(path.read_bytes())
    data[0] ^= 1
    path.write_bytes(data)


def test_discarding_removes_what_only_that_pin_kept(tmp_path):
    store = BlockStore(tmp_path / "s")
    with store.batch() as batch:
        shared = unixfs.import_file(io.BytesIO(b"shared"), batch.put)
        alone = unixfs.import_file(io.BytesIO(b"alone"), batch.put)
        loose = unixfs.import_file(io.BytesIO(b"not pinned"), batch.put)
        nodes = []
        for members in ([shared, alone], [shared]):
            data = dag.encode(members)
            nodes.append(Cid.of(Codec.DAG_CBOR, data))
            batch.put(nodes[-1], data)
            batch.pin(nodes[-1])
    assert store.discard(nodes[0]) == store.size(nodes[1]) + 41 + len(b"alone")
    assert [store.has(cid) for cid in (nodes[0], alone, shared, nodes[1], loose)] == [False, False, True, True, True]


def test_a_discard_that_was_interrupted_is_finished_by_the_next(store, monkeypatch):
    """As `kill -9` would: at every point the next call finds the rest."""
    data = content(3 * CHUNK + 1)
    for last in range(1, 5):
        cid = _file(store, data, pin=True)
        left = iter(range(last))

        def unlink(path, missing_ok=False, left=left, really=Path.unlink):
            if "blocks" in path.parts and next(left, None) is None:
                raise KeyboardInterrupt
            really(path, missing_ok)

        with monkeypatch.context() as patched:
            patched.setattr(Path, "unlink", unlink)
            with contextlib.suppress(KeyboardInterrupt):
                store.discard(cid)
        assert store.usage().blocks > 0
        store.discard(cid)
        assert store.usage().blocks == 0


def test_content_that_is_damaged_can_be_discarded(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    _damage(store, cid)
    store.discard(cid)
    assert not store.has(cid)
    assert store.pins() == {}


def test_of_two_incomplete_pins_each_can_go(store):
    """Nobody knows what an incomplete pin kept, so blocks stay until the last such pin is gone."""
    first, second = (_file(store, content(CHUNK + size), pin=True) for size in (1, 2))
    for cid in (first, second):
        store._path(cid.digest).unlink()
    with pytest.raises(StorageError, match=str(second)):
        store.discard(first)
    store.discard(second)
    assert store.pins() == {}
    store.gc()
    assert store.usage().blocks == 0


def test_nothing_appears_of_content_that_is_incomplete(store):
    blocks: dict[Cid, bytes] = {}
    cid = unixfs.import_file(io.BytesIO(content(CHUNK + 1)), blocks.__setitem__)
    with pytest.raises(BlockNotFoundError, match="incomplete"), store.batch() as batch:
        batch.put(cid, blocks[cid])
        batch.pin(cid)
    assert (store.usage().blocks, store.pins()) == (0, {})


def test_a_block_comes_back_after_reopening(store):
    cid = _put(store, b"data")
    assert BlockStore(store.directory).get(cid) == b"data"
    assert store.has(cid)
    assert store.size(cid) == 4


def test_a_missing_block_is_named(store):
    with pytest.raises(BlockNotFoundError, match=str(_raw(b"never"))):
        store.get(_raw(b"never"))


def test_wrong_bytes_are_never_stored(store):
    with pytest.raises(CorruptBlockError):
        store.put(_raw(b"right"), b"wrong")
    assert not store.has(_raw(b"right"))
    _put(store, b"right")
    with pytest.raises(CorruptBlockError):
        store.put(_raw(b"right"), b"wrong")


def test_a_block_that_is_too_large_is_refused(store):
    data = bytes(MAX_BLOCK_BYTES + 1)
    with pytest.raises(TooLargeError):
        store.put(_raw(data), data)


def test_a_damaged_block_is_quarantined_when_read_and_can_be_stored_again(store):
    cid = _put(store, b"data")
    _damage(store, cid)
    with pytest.raises(CorruptBlockError):
        store.get(cid)
    assert not store.has(cid)
    assert [path.name for path in (store.directory / "quarantine").iterdir()] == [cid.digest.hex()]
    _put(store, b"data")
    assert store.get(cid) == b"data"


def test_what_is_added_again_replaces_a_damaged_copy(store):
    data = content(CHUNK + 1)
    cid = _file(store, data, pin=True)
    _damage(store, _raw(data[:CHUNK]))
    _file(store, data, pin=True)
    assert b"".join(unixfs.export_file(cid, store.get)) == data
    _damage(store, _raw(data[CHUNK:]))
    _put(store, data[CHUNK:])
    assert store.get(_raw(data[CHUNK:])) == data[CHUNK:]


def test_fsck_quarantines_damage_and_names_pins_it_breaks(store):
    whole = _file(store, content(CHUNK + 1), pin=True)
    broken = _file(store, content(CHUNK + 2), pin=True)
    leaf = _raw(content(CHUNK + 2)[:CHUNK])
    _damage(store, leaf)
    report = store.fsck()
    assert report.checked == 6
    assert report.quarantined == (leaf.digest.hex(),)
    assert report.incomplete_pins == (broken,)
    assert b"".join(unixfs.export_file(whole, store.get)) == content(CHUNK + 1)
    assert store.fsck().quarantined == ()


def test_files_that_are_not_the_stores_disturb_nothing(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    wanted = _raw(b"wanted")
    store.want(wanted)
    for folder in ("blocks", f"blocks/{cid.digest.hex()[:2]}", "pins", "wanted"):
        (store.directory / folder / ".DS_Store").write_bytes(b"notes")
    assert (store.wanted(), store.pins()) == ([wanted], {cid: PinMode.RECURSIVE})
    report = store.fsck()
    assert (report.checked, report.quarantined, report.incomplete_pins) == (3, (), ())
    assert store.usage().blocks == 3
    assert store.gc() == []


def test_a_damaged_pin_keeps_all_that_it_may_have_meant(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    for damaged in (b"", b"\xff\x00"):
        (store.directory / "pins" / str(cid)).write_bytes(damaged)
        assert store.gc() == []
        assert store.incomplete_pins() == []


def test_nothing_of_a_failed_batch_is_visible(store):
    with pytest.raises(RuntimeError), store.batch() as batch:
        batch.put(_raw(b"one"), b"one")
        raise RuntimeError
    assert store.usage().blocks == 0
    assert list((store.directory / "tmp").iterdir()) == []


def test_gc_keeps_what_is_pinned_and_nothing_else(store):
    kept = _file(store, content(3 * CHUNK + 1), pin=True)
    dropped = _file(store, content(2 * CHUNK + 1), pin=False)
    direct = _put(store, b"direct")
    store.pin(direct, recursive=False)
    node = dag.encode({"link": _put(store, b"below"), "other": [kept]})
    root = Cid.of(Codec.DAG_CBOR, node)
    store.put(root, node)
    store.pin(root)
    removed = store.gc()
    assert len(removed) == 4
    assert not store.has(dropped)
    assert b"".join(unixfs.export_file(kept, store.get)) == content(3 * CHUNK + 1)
    assert store.get(direct) == b"direct"
    assert store.get(_raw(b"below")) == b"below"
    assert store.pins() == {kept: PinMode.RECURSIVE, root: PinMode.RECURSIVE, direct: PinMode.DIRECT}


def test_gc_removes_after_the_unpin(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    store.unpin(cid)
    assert len(store.gc()) == 3
    with pytest.raises(NotPinnedError):
        store.unpin(cid)


def test_gc_can_spare_what_is_new_or_wanted(store):
    new, old, renewed, wanted = (_put(store, data) for data in (b"new", b"old", b"renewed", b"wanted"))
    for cid in (old, renewed, wanted):
        os.utime(store._path(cid.digest), (0, 0))
    _put(store, b"renewed")
    store.want(wanted)
    assert store.gc(spared=3600) == [old.digest.hex()]
    assert set(store.gc()) == {new.digest.hex(), renewed.digest.hex()}
    assert store.has(wanted)


def test_gc_removes_nothing_when_it_cannot_know_what_a_pin_keeps(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    loose = _put(store, b"loose")
    _damage(store, cid)
    with pytest.raises(CorruptBlockError):
        store.gc()
    with pytest.raises(CorruptBlockError):
        store.get(cid)
    with pytest.raises(StorageError, match="incomplete"):
        store.gc()
    assert store.has(loose)
    assert store.usage().blocks == 3


def test_a_pin_needs_all_blocks(store):
    cid = _file(store, content(CHUNK + 1), pin=False)
    leaf = _raw(content(CHUNK + 1)[CHUNK:])
    store._path(leaf.digest).unlink()
    with pytest.raises(BlockNotFoundError, match=str(leaf)):
        store.pin(cid)
    assert store.pins() == {}


def test_a_pin_that_another_process_changes_is_seen_and_a_narrower_one_takes_nothing_away(store):
    cid = _file(store, content(CHUNK + 1), pin=False)
    other = BlockStore(store.directory)
    store.pin(cid, recursive=False)
    assert other.pins() == {cid: PinMode.DIRECT}
    store.pin(cid)
    assert other.pins() == {cid: PinMode.RECURSIVE}
    other.pin(cid, recursive=False)
    assert store.pins() == {cid: PinMode.RECURSIVE}
    store.unpin(cid)
    assert other.pins() == {}


def test_blocks_of_a_batch_in_progress_survive_gc(store):
    _put(store, b"shared")
    with store.batch() as batch:
        batch.put(_raw(b"shared"), b"shared")
        assert len(store.gc()) == 1
        batch.pin(_raw(b"shared"))
    assert store.get(_raw(b"shared")) == b"shared"


def test_a_write_past_the_quota_changes_nothing(tmp_path):
    store = BlockStore(tmp_path)
    store.limit(CHUNK + 10)
    _put(store, b"12345")
    with pytest.raises(QuotaExceededError):
        store.put_all({_raw(data): data for data in (b"small", b"x" * CHUNK, b"y")})
    assert list((tmp_path / "tmp").iterdir()) == []
    with pytest.raises(QuotaExceededError):
        _file(store, content(CHUNK + 1), pin=True)
    with pytest.raises(QuotaExceededError), store.batch() as batch:
        unixfs.import_file(io.BytesIO(content(9 * CHUNK)), batch.put)
        pytest.fail("it was written to the end")
    assert store.usage().size == 5
    assert store.pins() == {}
    _put(store, b"12345")
    _put(BlockStore(tmp_path), b"x" * CHUNK)  # by another process
    with pytest.raises(QuotaExceededError):
        _put(BlockStore(tmp_path), b"123456")
    store.gc()
    _put(store, b"123456")


def test_threads_share_a_store(store):
    datas = [os.urandom(100) for _ in range(20)]

    def put_only():
        for data in datas:
            with store.batch() as batch:
                batch.put(_raw(data), data)
                batch.pin(_raw(data))

    threads = [threading.Thread(target=put_only), threading.Thread(target=put_only)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(store.get(_raw(data)) == data for data in datas)
    assert store.gc() == []


def test_an_unusable_directory_is_named(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match="cannot make a block store"):
        BlockStore(tmp_path / "file" / "store")


def test_a_store_can_be_opened_while_another_thread_writes(store):
    done = threading.Event()

    def write():
        number = 0
        while not done.is_set():
            number += 1
            data = str(number).encode()
            with store.batch() as batch:
                batch.put(Cid.of(Codec.RAW, data), data)

    writer = threading.Thread(target=write)
    writer.start()
    try:
        for _ in range(3000):
            BlockStore(store.directory)
    finally:
        done.set()
        writer.join()
    assert store.fsck().quarantined == ()
