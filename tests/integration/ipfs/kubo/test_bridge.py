"""The bridge between a node and a real Kubo daemon."""

import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image
from sklearn.datasets import load_iris

from harness.offline import offline_ipfs
from hydra_node import Client, Config, HydraError, JobRequest, TrainingOptions
from hydra_node.campaigns import data_sources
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
    ipfs = offline_ipfs(tmp_path / "node")
    assert ipfs.cat(cid) == (tmp_path / "file").read_bytes()


def test_a_published_dataset_is_read_through_kubo(kubo: Kubo, tmp_path: Path) -> None:
    for number in range(80):
        (folder := tmp_path / "photos" / ("cat", "dog")[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number).save(folder / f"{number}.png")
    ipfs = offline_ipfs(tmp_path / "writer" / "node")
    dataset = importing.create(ipfs, str(tmp_path / "photos"), ReadOptions(), license_name="none", report=print)
    client_in(tmp_path / "writer", kubo).storage.publish(str(dataset))
    client_in(tmp_path / "reader", kubo).storage.fetch(str(dataset))
    ipfs = offline_ipfs(tmp_path / "reader" / "node")
    assert len(list(sharded.open_dataset(ipfs, dataset))) == 80


@pytest.mark.smoke
def test_only_what_the_user_publishes_reaches_kubo(kubo: Kubo, tmp_path: Path) -> None:
    ipfs = offline_ipfs(tmp_path / "node")
    private, public = ipfs.add(b"private"), ipfs.add(b"public")
    client_in(tmp_path, kubo).storage.publish(str(public))
    assert str(private) not in kubo.run("refs", "local")
    kubo.run("repo", "gc", "-q")
    assert kubo.run("--offline", "cat", str(public)) == "public"


def files_in(folder: Path) -> dict[Path, bytes]:
    return {path.relative_to(folder): path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def test_an_added_folder_is_trained_on_and_the_export_comes_back_with_ipfs_get(kubo: Kubo, tmp_path: Path) -> None:
    (tmp_path / "flowers").mkdir()
    load_iris(as_frame=True).frame.to_csv(tmp_path / "flowers/iris.csv", index=False)
    data = kubo.run("add", "-Qr", tmp_path / "flowers")
    client = client_in(tmp_path / "home", kubo)
    client.train_locally(JobRequest(model="mlp", data=data, training=TrainingOptions(steps=20)), tmp_path / "model")
    kubo.run("get", client.storage.publish(tmp_path / "model"), "-o", tmp_path / "copy")
    assert Path("model.safetensors") in files_in(tmp_path / "copy")
    assert files_in(tmp_path / "copy") == files_in(tmp_path / "model")


def test_a_sharded_folder_crosses_both_ways_without_hidden_files(kubo: Kubo, tmp_path: Path) -> None:
    folder = tmp_path / "many"
    (folder / "é 1+1/deeper").mkdir(parents=True)
    (folder / "é 1+1/deeper/100%25.txt").write_bytes(random.Random(0).randbytes(700_000))
    (folder / "empty").touch()
    for number in range(1200):  # names of over 256 KiB in all
        (folder / f"{number:0200}.txt").write_text(str(number), encoding="utf-8")
    expected = files_in(folder)
    (folder / ".git").mkdir()
    for hidden in (".env", ".git/config", "é 1+1/.env"):
        (folder / hidden).write_text("secret", encoding="utf-8")
    client = client_in(tmp_path / "home", kubo)
    cid = client.storage.publish(folder)
    assert files_in(Path(data_sources.fetch(client.session, cid))) == expected
    assert kubo.run("cat", client.storage.publish(folder / f"{7:0200}.txt")) == "7"
    (folder / "link").symlink_to(folder / ".env")
    with pytest.raises(HydraError, match="not a regular file"):
        client.storage.publish(folder)
