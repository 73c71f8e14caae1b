"""Files that are open elsewhere. Only on Windows does that get in the way."""

import threading
from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.system import filesystem


def scan(path: Path) -> None:
    """Hold a file open for a moment, as a virus scanner does."""
    threading.Timer(0.3, path.open("rb").close).start()


def test_a_file_is_replaced_and_removed_once_its_reader_is_done(tmp_path: Path) -> None:
    file = filesystem.private_directory(tmp_path / "folder") / "state"
    filesystem.write_private(file, b"old")
    scan(file)
    filesystem.write_private(file, b"new\n\x1a")
    assert filesystem.read_shared(file) == b"new\n\x1a"
    scan(file)
    filesystem.remove(file.parent)
    assert list(tmp_path.iterdir()) == []


def test_a_file_that_stays_open_does_not_hide_the_real_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filesystem, "BUSY_SECONDS", 0)
    with pytest.raises(ValueError, match="the cause"), filesystem.scratch_folder("x", tmp_path) as folder:
        file = (folder / "file").open("wb")
        raise ValueError("the cause")
    file.close()


def test_a_block_that_stays_open_can_be_stored_and_collected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(filesystem, "BUSY_SECONDS", 0)
    store, cid = BlockStore(tmp_path), Cid.of(Multicodec.RAW, b"data")
    store.put(cid, b"data")
    unchanged = store.changes()
    with next(tmp_path.glob("blocks/*/*")).open("rb"):
        store.put(cid, b"data")
        store.gc()
    store.gc()
    assert not store.has(cid)
    assert store.changes() == unchanged
