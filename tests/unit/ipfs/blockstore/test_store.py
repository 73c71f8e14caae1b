import contextlib
import io
import os
import threading
from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import BlockNotFoundError, CorruptBlockError, NotPinnedError, StorageError, TooLargeError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid, Multicodec
from tests.support.ipfs.files import export_file, import_file
from tests.support.ipfs.integrity import corrupt_blocks, count_blocks
from tests.support.ipfs.known_content import CHUNK, content


@pytest.fixture
def store(tmp_path):
    return BlockStore(tmp_path / "store")


def _raw(data: bytes) -> Cid:
    return Cid.of(Multicodec.RAW, data)


def _put(store: BlockStore, data: bytes) -> Cid:
    store.put(_raw(data), data)
    return _raw(data)


def _file(store: BlockStore, data: bytes, *, pin: bool) -> Cid:
    cid = import_file(io.BytesIO(data), store.put)
    if pin:
        store.pin(cid)
    return cid


def _corrupt(store: BlockStore, cid: Cid) -> None:
    path = store._path(cid.digest)
    data = bytearray(path.read_bytes())
    data[0] ^= 1
    path.write_bytes(data)


def test_discard_preserves_blocks_shared_with_other_pins(tmp_path):
    store = BlockStore(tmp_path / "s")
    shared = import_file(io.BytesIO(b"shared"), store.put)
    alone = import_file(io.BytesIO(b"alone"), store.put)
    loose = import_file(io.BytesIO(b"not pinned"), store.put)
    nodes = []
    for members in ([shared, alone], [shared]):
        data = dag.encode(members)
        nodes.append(Cid.of(Multicodec.DAG_CBOR, data))
        store.put(nodes[-1], data)
        store.pin(nodes[-1])
    assert store.discard(nodes[0]) == store.size(nodes[1]) + 41 + len(b"alone")
    assert [store.has(cid) for cid in (nodes[0], alone, shared, nodes[1], loose)] == [False, False, True, True, True]


def test_interrupted_discard_can_be_resumed(store, monkeypatch):
    """Simulate `kill -9` at every point of the operation."""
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
        assert count_blocks(store) > 0
        store.discard(cid)
        assert count_blocks(store) == 0


def test_corrupt_content_can_be_discarded(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    _corrupt(store, cid)
    store.discard(cid)
    assert not store.has(cid)
    assert store.pins() == set()


def test_two_incomplete_pins_can_both_be_discarded(store):
    """An incomplete pin's links are unknown, so no block is deleted until the last such pin is removed."""
    first, second = (_file(store, content(CHUNK + size), pin=True) for size in (1, 2))
    for cid in (first, second):
        store._path(cid.digest).unlink()
    with pytest.raises(StorageError, match=str(second)):
        store.discard(first)
    store.discard(second)
    assert store.pins() == set()
    store.gc()
    assert count_blocks(store) == 0


def test_blocks_persist_after_reopening(store):
    cid = _put(store, b"data")
    assert BlockStore(store.directory).get(cid) == b"data"
    assert store.has(cid)
    assert store.size(cid) == 4


def test_missing_block_raises(store):
    with pytest.raises(BlockNotFoundError, match=str(_raw(b"never"))):
        store.get(_raw(b"never"))


def test_wrong_bytes_are_never_stored(store):
    with pytest.raises(CorruptBlockError):
        store.put(_raw(b"right"), b"wrong")
    assert not store.has(_raw(b"right"))
    _put(store, b"right")
    with pytest.raises(CorruptBlockError):
        store.put(_raw(b"right"), b"wrong")


def test_a_block_that_is_too_large_is_rejected(store):
    data = bytes(MAX_BLOCK_BYTES + 1)
    with pytest.raises(TooLargeError):
        store.put(_raw(data), data)


def test_corrupt_block_is_quarantined_on_read_and_can_be_stored_again(store):
    cid = _put(store, b"data")
    _corrupt(store, cid)
    with pytest.raises(CorruptBlockError):
        store.get(cid)
    assert not store.has(cid)
    assert [path.name for path in (store.directory / "quarantine").iterdir()] == [cid.digest.hex()]
    _put(store, b"data")
    assert store.get(cid) == b"data"


def test_adding_again_replaces_a_corrupt_copy(store):
    data = content(CHUNK + 1)
    cid = _file(store, data, pin=True)
    _corrupt(store, _raw(data[:CHUNK]))
    _file(store, data, pin=True)
    assert b"".join(export_file(cid, store.get)) == data
    _corrupt(store, _raw(data[CHUNK:]))
    _put(store, data[CHUNK:])
    assert store.get(_raw(data[CHUNK:])) == data[CHUNK:]


def test_a_quarantined_block_makes_only_its_own_pin_incomplete(store):
    whole = _file(store, content(CHUNK + 1), pin=True)
    broken = _file(store, content(CHUNK + 2), pin=True)
    leaf = _raw(content(CHUNK + 2)[:CHUNK])
    _corrupt(store, leaf)
    with pytest.raises(CorruptBlockError):
        store.get(leaf)
    assert store.incomplete_pins() == [broken]
    assert b"".join(export_file(whole, store.get)) == content(CHUNK + 1)
    assert corrupt_blocks(store) == []


def test_unrelated_files_are_ignored(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    for folder in ("blocks", f"blocks/{cid.digest.hex()[:2]}", "pins"):
        (store.directory / folder / ".DS_Store").write_bytes(b"notes")
    assert store.pins() == {cid}
    assert (corrupt_blocks(store), store.incomplete_pins()) == ([], [])
    assert count_blocks(store) == 3
    assert store.gc() == []


def test_corrupt_pin_is_treated_as_recursive(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    for damaged in (b"", b"\xff\x00"):
        (store.directory / "pins" / str(cid)).write_bytes(damaged)
        assert store.gc() == []
        assert store.incomplete_pins() == []


def test_gc_keeps_only_pinned_blocks(store):
    kept = _file(store, content(3 * CHUNK + 1), pin=True)
    dropped = _file(store, content(2 * CHUNK + 1), pin=False)
    direct = _put(store, b"direct")
    store.pin(direct)
    node = dag.encode({"link": _put(store, b"below"), "other": [kept]})
    root = Cid.of(Multicodec.DAG_CBOR, node)
    store.put(root, node)
    store.pin(root)
    removed = store.gc()
    assert len(removed) == 4
    assert not store.has(dropped)
    assert b"".join(export_file(kept, store.get)) == content(3 * CHUNK + 1)
    assert store.get(direct) == b"direct"
    assert store.get(_raw(b"below")) == b"below"
    assert store.pins() == {kept, root, direct}


def test_gc_removes_after_the_unpin(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    store.unpin(cid)
    assert len(store.gc()) == 3
    with pytest.raises(NotPinnedError):
        store.unpin(cid)


def test_gc_keeps_recent_blocks(store):
    new, old, renewed = (_put(store, data) for data in (b"new", b"old", b"renewed"))
    for cid in (old, renewed):
        os.utime(store._path(cid.digest), (0, 0))
    _put(store, b"renewed")
    assert store.gc(grace_seconds=3600) == [old.digest.hex()]
    assert set(store.gc()) == {new.digest.hex(), renewed.digest.hex()}


def test_gc_aborts_when_a_pinned_dag_is_unreadable(store):
    cid = _file(store, content(CHUNK + 1), pin=True)
    loose = _put(store, b"loose")
    _corrupt(store, cid)
    with pytest.raises(CorruptBlockError):
        store.gc()
    with pytest.raises(CorruptBlockError):
        store.get(cid)
    with pytest.raises(StorageError, match="incomplete"):
        store.gc()
    assert store.has(loose)
    assert count_blocks(store) == 3


def test_a_pin_needs_all_blocks(store):
    cid = _file(store, content(CHUNK + 1), pin=False)
    leaf = _raw(content(CHUNK + 1)[CHUNK:])
    store._path(leaf.digest).unlink()
    with pytest.raises(BlockNotFoundError, match=str(leaf)):
        store.pin(cid)
    assert store.pins() == set()


def test_pin_changes_are_visible_across_processes(store):
    cid = _file(store, content(CHUNK + 1), pin=False)
    other = BlockStore(store.directory)
    store.pin(cid)
    assert other.pins() == {cid}
    store.unpin(cid)
    assert other.pins() == set()


def test_a_write_past_the_quota_changes_nothing(tmp_path):
    store = BlockStore(tmp_path)
    store.read_quota = lambda: CHUNK + 10
    _put(store, b"12345")
    with pytest.raises(StorageError, match=r"bytes would exceed the|the disk has no"):
        store.put_all({_raw(data): data for data in (b"small", b"x" * CHUNK, b"y")})
    assert list((tmp_path / "tmp").iterdir()) == []
    assert store.used_bytes() == 5
    assert store.pins() == set()
    _put(store, b"12345")
    _put(BlockStore(tmp_path), b"x" * CHUNK)  # by another process
    with pytest.raises(StorageError, match=r"bytes would exceed the|the disk has no"):
        _put(BlockStore(tmp_path, store.read_quota), b"123456")
    store.gc()
    _put(store, b"123456")


def test_threads_share_a_store(store):
    datas = [os.urandom(100) for _ in range(20)]

    def put_only():
        for data in datas:
            store.put(_raw(data), data)
            store.pin(_raw(data))

    threads = [threading.Thread(target=put_only), threading.Thread(target=put_only)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert all(store.get(_raw(data)) == data for data in datas)
    assert store.gc() == []


def test_unusable_directory_raises(tmp_path):
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(StorageError, match="cannot create a block store"):
        BlockStore(tmp_path / "file" / "store")


def _aliased_dag() -> tuple[Cid, Cid, dict[Cid, bytes]]:
    """Return the root, leaf and blocks of a DAG that links the leaf's parent first as raw and then as a node."""
    leaf = _raw(b"leaf")
    inner = dag.encode([leaf])
    outer = dag.encode([_raw(inner), Cid.of(Multicodec.DAG_CBOR, inner)])
    root = Cid.of(Multicodec.DAG_CBOR, outer)
    return root, leaf, {root: outer, _raw(inner): inner, Cid.of(Multicodec.DAG_CBOR, inner): inner, leaf: b"leaf"}


def test_pin_protects_the_children_of_a_block_that_is_also_linked_as_raw(store):
    root, leaf, blocks = _aliased_dag()
    store.put_all(blocks)
    store.pin(root)
    assert store.discard(leaf) == 0 and store.gc() == []
    assert store.discard(root) == sum(map(len, set(blocks.values())))


async def test_fetch_follows_a_block_that_is_also_linked_as_raw(store):
    root, leaf, blocks = _aliased_dag()

    async def fetch(*cids: Cid) -> None:
        store.put_all({cid: blocks[cid] for cid in cids})

    await FetchingReader(store, fetch).fetch_dag(root)
    assert store.has(leaf)


def test_gc_removes_an_abandoned_directory(store, monkeypatch):
    monkeypatch.setattr("hydra_node.ipfs.blockstore.store.ABANDONED_SECONDS", 0)
    (store.directory / "tmp" / "left" / "over").mkdir(parents=True)
    store.gc()
    assert list((store.directory / "tmp").iterdir()) == []
