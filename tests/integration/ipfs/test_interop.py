"""CID interoperability with npm `ipfs-unixfs-importer` and PyPI `aleph-cid`."""

import random
import subprocess
from pathlib import Path

import aleph_cid
import pytest

from hydra_node.ipfs.ipld import unixfs
from tests.support.ipfs.files import import_file

CHUNK, NODE = 256 * 1024, 174 * 256 * 1024
BOUNDARIES = [n * CHUNK + d for n in (0, 1, 2, 3) for d in (-1, 0, 1) if n * CHUNK + d >= 0]
BOUNDARIES += [NODE + d for d in (-CHUNK, -1, 0, 1, CHUNK + 1)]
LARGEST = 20_000_000
NAMES = ["a", "B", "b", "é", "z z", "日本", "10", "9", ".hidden", "a.txt"]


def run_reference(*paths: Path) -> list[str]:
    command = ["node", Path(__file__).with_name("interop.mjs"), *paths]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()


def sizes(count: int, rng: random.Random) -> list[int]:
    """Return all boundary sizes, then equally many small and large ones."""
    return (BOUNDARIES + [int(LARGEST ** rng.random()) for _ in range(count)])[:count]


def make_random_tree(folder: Path, rng: random.Random, depth: int = 0) -> None:
    """Create a random directory tree that includes empty directories."""
    folder.mkdir()
    for name in rng.sample(NAMES, rng.randint(0, 6)):
        if depth < 3 and rng.random() < 0.4:
            make_random_tree(folder / name, rng, depth + 1)
        else:
            (folder / name).write_bytes(rng.randbytes(int(600_000 ** rng.random())))


def has_empty_folder(tree: Path) -> bool:
    return any(not any(path.iterdir()) for path in (tree, *tree.rglob("*")) if path.is_dir())


def hydra_cid(path: Path) -> str:
    put = lambda _cid, _block: None  # noqa: E731
    if path.is_dir():
        return str(unixfs.import_tree(path, put).cid)
    with path.open("rb") as stream:
        return str(import_file(stream, put))


def aleph(path: Path) -> str:
    if path.is_dir():
        return aleph_cid.hash_folder(path)
    hasher = aleph_cid.CidHasher.for_ipfs_v1_raw_leaves()
    hasher.update(path.read_bytes())
    return hasher.finalize()


@pytest.mark.slow
def test_200_file_cids_match_reference_implementations(tmp_path):
    rng = random.Random(1)
    files = []
    for number, size in enumerate(sizes(200, rng)):
        files.append(tmp_path / str(number))
        files[-1].write_bytes(rng.randbytes(size))
    found = [hydra_cid(file) for file in files]
    assert found == run_reference(*files)
    assert found == [aleph(file) for file in files]


def test_20_directory_cids_match_reference_implementations(tmp_path):
    trees = [tmp_path / str(number) for number in range(20)]
    for seed, tree in enumerate(trees):
        make_random_tree(tree, random.Random(seed))
    found = [hydra_cid(tree) for tree in trees]
    assert found == run_reference(*trees)
    # aleph-cid omits empty directories.
    whole = [(tree, cid) for tree, cid in zip(trees, found, strict=True) if not has_empty_folder(tree)]
    assert len(whole) >= 5
    assert [cid for _, cid in whole] == [aleph(tree) for tree, _ in whole]
