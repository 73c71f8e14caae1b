"""The bridge between a node and a real Kubo daemon."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image

from harness.offline import offline_ipfs
from hydra_node import Client, Config
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.ipfs.ipld.cid import Cid
from tests.support.ipfs.kubo import Kubo, needs_kubo

pytestmark = [pytest.mark.slow, needs_kubo]


@pytest.fixture(scope="module")
def kubo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubo]:
    with Kubo(tmp_path_factory.mktemp("kubo")) as daemon:
        yield daemon


def added(kubo: Kubo, path: Path, *options: str) -> Cid:
    """Add a file of several blocks, with content that depends on its path."""
    path.write_bytes(random.Random(str(path)).randbytes(700_000))
    return Cid.parse(kubo.run("add", "-Q", *options, path))


def client_in(home: Path, kubo: Kubo) -> Client:
    return Client(Config(home=home, data_dir=home / "node", ipfs_api=kubo.api))


@pytest.mark.parametrize("options", [(), ("--cid-version=1",)], ids=["defaults", "raw leaves"])
def test_a_file_is_fetched_from_kubo(kubo: Kubo, tmp_path: Path, options: tuple[str, ...]) -> None:
    cid = added(kubo, tmp_path / "file", *options)
    storage = client_in(tmp_path, kubo).storage
    storage.fetch(str(cid))
    assert [each.cid for each in storage.contents()] == [str(cid)]
    with offline_ipfs(tmp_path / "node") as ipfs:
        assert ipfs.cat(cid) == (tmp_path / "file").read_bytes()


def test_a_published_dataset_is_read_through_kubo(kubo: Kubo, tmp_path: Path) -> None:
    for number in range(80):
        (folder := tmp_path / "photos" / ("cat", "dog")[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number).save(folder / f"{number}.png")
    with offline_ipfs(tmp_path / "writer" / "node") as ipfs:
        dataset = importing.create(ipfs, str(tmp_path / "photos"), ReadOptions(), license_name="none", report=print)
    client_in(tmp_path / "writer", kubo).storage.publish(str(dataset))
    client_in(tmp_path / "reader", kubo).storage.fetch(str(dataset))
    with offline_ipfs(tmp_path / "reader" / "node") as ipfs:
        assert len(list(sharded.open_dataset(ipfs, dataset))) == 80


@pytest.mark.smoke
def test_only_what_the_user_publishes_reaches_kubo(kubo: Kubo, tmp_path: Path) -> None:
    with offline_ipfs(tmp_path / "node") as ipfs:
        private, public = ipfs.add(b"private"), ipfs.add(b"public")
    client_in(tmp_path, kubo).storage.publish(str(public))
    assert str(private) not in kubo.run("refs", "local")
    kubo.run("repo", "gc", "-q")
    assert kubo.run("--offline", "cat", str(public)) == "public"
