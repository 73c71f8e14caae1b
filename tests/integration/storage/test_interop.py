"""Content addresses and archives against others: npm `ipfs-unixfs-importer` and `@ipld/car`, PyPI `aleph-cid`."""

import random
import subprocess
import sysconfig
from pathlib import Path

import aleph_cid
import pytest

from hydra_node.storage.blockstore import car
from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.ipld import filesystem as trees
from hydra_node.storage.ipld import unixfs

CHUNK, NODE = 256 * 1024, 174 * 256 * 1024
BOUNDARIES = [n * CHUNK + d for n in (0, 1, 2, 3) for d in (-1, 0, 1) if n * CHUNK + d >= 0]
BOUNDARIES += [NODE + d for d in (-CHUNK, -1, 0, 1, CHUNK + 1)]
LARGEST = 20_000_000
NAMES = ["a", "B", "b", "é", "z z", "日本", "10", "9", ".hidden", "a.txt"]


def judge(task: str, *paths: Path) -> list[str]:
    node = Path(sysconfig.get_path("scripts")) / "node"
    command = [node, Path(__file__).with_name("interop.mjs"), task, *paths]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def sizes(count: int, draw: random.Random) -> list[int]:
    """Every boundary, then as many small files as large ones."""
    return (BOUNDARIES + [int(LARGEST ** draw.random()) for _ in range(count)])[:count]


def grow(folder: Path, draw: random.Random, depth: int = 0) -> None:
    """A random directory tree, some folders empty."""
    folder.mkdir()
    for name in draw.sample(NAMES, draw.randint(0, 6)):
        if depth < 3 and draw.random() < 0.4:
            grow(folder / name, draw, depth + 1)
        else:
            (folder / name).write_bytes(draw.randbytes(int(600_000 ** draw.random())))


def has_empty_folder(tree: Path) -> bool:
    return any(not any(path.iterdir()) for path in (tree, *tree.rglob("*")) if path.is_dir())


def ours(path: Path) -> str:
    put = lambda _cid, _block: None  # noqa: E731
    if path.is_dir():
        return str(trees.import_tree(path, put).cid)
    with path.open("rb") as stream:
        return str(unixfs.import_file(stream, put))


def aleph(path: Path) -> str:
    if path.is_dir():
        return aleph_cid.hash_folder(path)
    hasher = aleph_cid.CidHasher.for_ipfs_v1_raw_leaves()
    hasher.update(path.read_bytes())
    return hasher.finalize()


@pytest.mark.slow
def test_200_files_have_the_cids_that_the_judges_give_them(tmp_path):
    draw = random.Random(1)
    files = []
    for number, size in enumerate(sizes(200, draw)):
        files.append(tmp_path / str(number))
        files[-1].write_bytes(draw.randbytes(size))
    found = [ours(file) for file in files]
    assert found == judge("cids", *files)
    assert found == [aleph(file) for file in files]


def test_20_directory_trees_have_the_cids_that_the_judges_give_them(tmp_path):
    trees = [tmp_path / str(number) for number in range(20)]
    for seed, tree in enumerate(trees):
        grow(tree, random.Random(seed))
    found = [ours(tree) for tree in trees]
    assert found == judge("cids", *trees)
    # The second judge leaves out empty folders.
    whole = [(tree, cid) for tree, cid in zip(trees, found, strict=True) if not has_empty_folder(tree)]
    assert len(whole) >= 5
    assert [cid for _, cid in whole] == [aleph(tree) for tree, _ in whole]


def test_archives_are_read_by_ipld_car_and_the_other_way_round(tmp_path):
    tree = tmp_path / "tree"
    grow(tree, random.Random(3))
    (tree / "large").write_bytes(random.Random(4).randbytes(3 * CHUNK + 7))
    store = BlockStore(tmp_path / "store")
    with store.batch() as batch:
        root = trees.import_tree(tree, batch.put).cid
    archive = tmp_path / "ours.car"
    archive.write_bytes(b"".join(car.export_car(store, root)))
    assert judge("unpack", archive) == [str(root), *map(str, store.walk(root))]

    assert judge("pack", tmp_path / "theirs.car", tree) == [str(root)]
    other = BlockStore(tmp_path / "other")
    with (tmp_path / "theirs.car").open("rb") as stream, other.batch() as batch:
        assert car.import_car(stream, batch.put) == [root]
        batch.pin(root)
    assert b"".join(car.export_car(other, root)) == archive.read_bytes()
