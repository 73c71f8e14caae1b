import hashlib
import io

import pytest

from hydra_node.storage.blockstore import car
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import CorruptBlockError, StorageError, TooLargeError
from hydra_node.storage.ipld import filesystem, unixfs
from hydra_node.storage.ipld.cid import Cid
from tests.support.storage.known_content import CHUNK, content


@pytest.fixture
def store(tmp_path):
    return BlockStore(tmp_path / "store")


@pytest.fixture
def archive(store, tmp_path):
    tree = tmp_path / "d"
    tree.mkdir()
    (tree / "a.txt").write_bytes(b"alpha")
    (tree / "b.txt").write_bytes(b"beta")
    (tree / "c").write_bytes(content(CHUNK + 1))
    with store.batch() as batch:
        root = filesystem.import_tree(tree, batch.put).cid
    return root, b"".join(car.export_car(store, root))


def test_export_matches_ipld_car(archive):
    """Root, length and hash by npm `@ipld/car` and `ipfs-unixfs-importer`, blocks in depth-first order."""
    root, data = archive
    assert str(root) == "bafybeihrf2wp66efzhlaxomimhx3oo5bh5yatdotenbbfzpcb7ojvkajfm"
    assert len(data) == 262692
    assert hashlib.sha256(data).hexdigest() == "0ab491691499c8ed22682921af5330eaa9259f979ca09df8440c23fd5e1b8a01"


def test_archive_imports_into_another_store(archive, tmp_path):
    root, data = archive
    other = BlockStore(tmp_path / "other")
    with other.batch() as batch:
        assert car.import_car(io.BytesIO(data), batch.put) == [root]
        batch.pin(root)
    assert b"".join(car.export_car(other, root)) == data


def test_a_changed_byte_is_caught_and_nothing_is_stored(archive, tmp_path):
    _root, data = archive
    other = BlockStore(tmp_path / "other")
    with pytest.raises(CorruptBlockError), other.batch() as batch:
        car.import_car(io.BytesIO(data[:-1] + bytes([data[-1] ^ 1])), batch.put)
    assert other.usage().blocks == 0


@pytest.mark.parametrize("cut", [0, 1, 10, 58, 60, 100, 262691])
def test_truncated_archive_is_rejected(archive, cut):
    _root, data = archive
    with pytest.raises(car.MalformedCarError):
        car.import_car(io.BytesIO(data[:cut]), lambda _cid, _data: None)


@pytest.mark.parametrize("data", [b"\xff" * 20, b"\x01\x00", b"\x00", b"nonsense" * 20])
def test_non_car_input_is_rejected(data):
    with pytest.raises(StorageError):
        car.import_car(io.BytesIO(data), lambda _cid, _data: None)


def test_archive_without_roots_is_rejected(archive):
    with pytest.raises(car.MalformedCarError, match="has no roots"):
        car.import_car(io.BytesIO(b"".join(car.encode_car([], []))), lambda _cid, _data: None)


def test_too_many_roots_are_rejected(archive):
    root, _data = archive
    fits, too_many = (b"".join(car.encode_car([root] * count, [])) for count in (1500, 5000))
    assert len(car.import_car(io.BytesIO(fits), lambda _cid, _data: None)) == 1500
    with pytest.raises(car.MalformedCarError, match=r"header is too large \(205019 bytes"):
        car.import_car(io.BytesIO(too_many), lambda _cid, _data: None)


def test_oversized_section_is_rejected(archive):
    root, _data = archive
    header = b"".join(car.encode_car([root], []))
    with pytest.raises(TooLargeError):
        car.import_car(io.BytesIO(header + b"\xff\xff\xff\xff\x7f"), lambda _cid, _data: None)


def test_cidv0_is_supported():
    blocks: dict[Cid, bytes] = {}
    entry = unixfs.import_stream(io.BytesIO(b"hello world"), blocks.__setitem__, raw_leaves=False, version=0)
    found: dict[Cid, bytes] = {}
    archive = b"".join(car.encode_car([entry.cid], blocks.items()))
    assert car.import_car(io.BytesIO(archive), found.__setitem__) == [entry.cid]
    assert found == blocks
