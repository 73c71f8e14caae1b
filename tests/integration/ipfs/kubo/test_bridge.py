"""The bridge between a host and a real Kubo daemon."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import pytest
from PIL import Image

from hydra_node import Client, Config
from hydra_node.datasets import importing, sharded
from hydra_node.datasets.readers import ReadOptions
from hydra_node.ipfs.errors import ContentNotFoundError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.bridge import copy_to_kubo
from hydra_node.p2p.admission import Membership
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.node.peer import PeerOptions
from tests.support.ipfs.kubo import Kubo, needs_kubo
from tests.support.validator.validators import eventually

pytestmark = [pytest.mark.slow, needs_kubo]


@pytest.fixture(scope="module")
def kubo(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Kubo]:
    with Kubo(tmp_path_factory.mktemp("kubo")) as daemon:
        yield daemon


def added(kubo: Kubo, path: Path, *options: str) -> Cid:
    """Add a file of several blocks, with content that depends on its path."""
    path.write_bytes(random.Random(str(path)).randbytes(700_000))
    return Cid.parse(kubo.run("add", "-Q", *options, path))


@pytest.mark.parametrize("options", [(), ("--cid-version=1",)], ids=["defaults", "raw leaves"])
async def test_peers_get_only_what_the_bridge_keeps(kubo: Kubo, tmp_path: Path, options: tuple[str, ...]) -> None:
    cid = added(kubo, tmp_path / "file", *options)
    async with (
        Host.start(tmp_path / "bridge", ipfs_api=kubo.api) as bridge,
        Host.start(tmp_path / "peer", bootstrap=[str(bridge.address)]) as peer,
    ):
        with pytest.raises(ContentNotFoundError):
            await peer.fetch(cid, timeout=1)
        with pytest.raises(RemoteError, match="BlockUnavailableError"):
            await peer.exchange.request_block(bridge.peer_id, cid)
        assert not bridge.store.has(cid)
        await asyncio.to_thread(bridge.ipfs.pin, cid)
        assert await asyncio.to_thread(peer.ipfs.cat, cid) == (tmp_path / "file").read_bytes()


async def test_a_published_dataset_is_read_through_kubo(kubo: Kubo, tmp_path: Path) -> None:
    for number in range(80):
        (folder := tmp_path / "photos" / ("cat", "dog")[number % 2]).mkdir(parents=True, exist_ok=True)
        Image.new("L", (8, 8), number).save(folder / f"{number}.png")
    async with Host.start(tmp_path / "bridge", ipfs_api=kubo.api) as host:
        dataset = await asyncio.to_thread(
            importing.create, host.ipfs, str(tmp_path / "photos"), ReadOptions(), license_name="none", report=print
        )
        await asyncio.to_thread(copy_to_kubo, host.store, dataset, kubo.api)
    # The manifest and its shards are now in Kubo, where a node without peers finds them.
    async with Host.start(tmp_path / "reader", ipfs_api=kubo.api) as reader:
        assert len(await asyncio.to_thread(lambda: list(sharded.open_dataset(reader.ipfs, dataset)))) == 80


@pytest.mark.smoke
async def test_only_what_the_user_publishes_reaches_kubo(kubo: Kubo, tmp_path: Path) -> None:
    client = Client(Config(home=tmp_path, data_dir=tmp_path / "bridge", ipfs_api=kubo.api))
    async with Host.start(tmp_path / "bridge", ipfs_api=kubo.api) as host:
        private, public = [await asyncio.to_thread(host.ipfs.add, text) for text in (b"private", b"public")]
        await asyncio.to_thread(client.storage.publish, str(public))
    kubo.run("repo", "gc", "-q")
    assert kubo.run("--offline", "cat", str(public)) == "public"
    assert str(private) not in kubo.run("refs", "local")


async def test_a_hosted_network_never_asks_kubo(kubo: Kubo, tmp_path: Path) -> None:
    cid = added(kubo, tmp_path / "file")
    identity = Identity.generate()
    options = PeerOptions(membership=Membership(identity.peer_id, Identity.generate()))
    async with Host.start(tmp_path, identity=identity, options=options, ipfs_api=kubo.api) as host:
        with pytest.raises(ContentNotFoundError):
            await host.fetch(cid, timeout=2)


async def test_outage_is_reported_and_retried(kubo: Kubo, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    in_kubo = added(kubo, tmp_path / "file")
    kubo.kill()
    async with (
        Host.start(tmp_path / "peer") as peer,
        Host.start(tmp_path / "bridge", bootstrap=[str(peer.address)], ipfs_api=kubo.api) as host,
    ):
        cid = await asyncio.to_thread(peer.ipfs.add, b"from a peer")
        await host.fetch(cid)
        waiting = asyncio.create_task(host.fetch(in_kubo, timeout=120))
        await eventually(lambda: "Kubo is unavailable" in caplog.text, "the warning", 60)
        await asyncio.to_thread(kubo.start)
        await waiting
    assert "available again" in caplog.text
