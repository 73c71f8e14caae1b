"""UnixFS import and export of directory trees."""

import io
import os
import sys
from pathlib import Path

import pytest

from hydra_node.ipfs.errors import MalformedNodeError, StorageError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.system.filesystem import remove
from tests.support.ipfs.files import export_file
from tests.support.ipfs.known_content import CHUNK, content
from tests.support.systems import not_on_windows


def export_tree(root: Cid, get: unixfs.Get, target: Path) -> int:
    """Write the files that `walk_tree` yields and return their total size."""
    files = unixfs.walk_tree(root, get, target)
    return sum(path.write_bytes(b"".join(export_file(cid, get))) for cid, path in files)


def test_directory_round_trip(tmp_path):
    blocks: dict[Cid, bytes] = {}
    source = tmp_path / "source"
    (source / "sub" / "empty").mkdir(parents=True)
    (source / "sub" / "é z").write_bytes(content(CHUNK + 1))
    (source / "nothing").write_bytes(b"")
    root = unixfs.import_tree(source, blocks.__setitem__).cid
    assert export_tree(root, blocks.__getitem__, tmp_path / "target") == CHUNK + 1
    assert unixfs.import_tree(tmp_path / "target", blocks.__setitem__).cid == root


@pytest.mark.parametrize("name", ["..", "../up", "/etc/passwd", "a/b", "", "a\0b"])
def test_path_traversal_is_rejected(tmp_path, name):
    blocks: dict[Cid, bytes] = {}
    file = unixfs.import_stream(io.BytesIO(b"x"), blocks.__setitem__)
    root = unixfs.put_directory({name: file}, blocks.__setitem__).cid
    with pytest.raises(MalformedNodeError, match="entry"):
        export_tree(root, blocks.__getitem__, tmp_path / "target")
    assert list(tmp_path.rglob("*")) == [tmp_path / "target"]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems allow no path that long")
def test_deep_directory_round_trip(tmp_path):
    blocks: dict[Cid, bytes] = {}
    entry = unixfs.import_stream(io.BytesIO(b"deep"), blocks.__setitem__)
    for _ in range(1200):
        entry = unixfs.put_directory({"d": entry}, blocks.__setitem__)
    target = tmp_path / "target"
    try:
        assert export_tree(entry.cid, blocks.__getitem__, target) == 4
        assert unixfs.import_tree(target, blocks.__setitem__) == entry
    finally:
        remove(target)
    assert not target.exists()


@not_on_windows("symbolic links for ordinary users")
def test_symlinks_are_rejected(tmp_path):
    (tmp_path / "out").symlink_to("/etc/passwd")
    with pytest.raises(StorageError, match=r"cannot be read|exists|is not UTF-8|is not a regular"):
        unixfs.import_tree(tmp_path, lambda _cid, _block: None)


def test_duplicate_entry_names_are_rejected(tmp_path):
    blocks: dict[Cid, bytes] = {}
    file = unixfs.import_stream(io.BytesIO(b"x"), blocks.__setitem__)
    links = [unixfs.Link(file.cid, "a", 1)] * 2
    node = unixfs.encode_dag_pb(links, unixfs._UnixFs(Type=unixfs.UnixfsKind.DIRECTORY).SerializeToString())
    root = Cid.of(Multicodec.DAG_PB, node)
    with pytest.raises(MalformedNodeError, match="duplicate entry names"):
        export_tree(root, (blocks | {root: node}).__getitem__, tmp_path / "target")


@not_on_windows("FIFOs")
def test_pipe_is_rejected_without_blocking(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path in (tmp_path / "pipe", tmp_path):
        with pytest.raises(StorageError, match="not a regular file"):
            unixfs.import_tree(path, lambda _cid, _block: None)


@pytest.mark.skipif(sys.platform != "linux", reason="names are text there")
def test_a_name_that_is_not_utf8_is_rejected(tmp_path):
    (tmp_path / os.fsdecode(b"\xff")).touch()
    with pytest.raises(StorageError, match="UTF-8"):
        unixfs.import_tree(tmp_path, lambda _cid, _block: None)
