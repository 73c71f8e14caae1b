"""Only what a user names crosses to or from Kubo. Tests with real daemons are in tests/integration/ipfs/kubo."""

import asyncio
import gzip
import io
import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.campaigns import data_sources
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.datasets.importing import ipfs_path
from hydra_node.datasets.readers.parsing.sniffing import guess_suffix
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import (
    ContentNotFoundError,
    CorruptBlockError,
    MalformedNodeError,
    StorageError,
    StorageUnavailableError,
    TooLargeError,
)
from hydra_node.ipfs.ipld import directories, unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import check_api_address
from hydra_node.p2p.host import Host
from hydra_node.session.node import WalletNode
from hydra_node.session.own_host import HOST_FOLDER
from tests.support.ipfs.server import serving

CSV = b"size,label\n1,a\n2,b\n3,a\n"
HOSTED = HostAccess(bytes(32), bytes(32), ("127.0.0.1:8490",)).url


class Daemon(BlockStore):
    """The store behind a stand-in for Kubo, which notes what it is asked for."""

    api: str
    asked: list[Cid]

    def has(self, cid: Cid) -> bool:
        self.asked.append(cid)
        return super().has(cid)

    def get(self, cid: Cid) -> bytes:
        self.asked.append(cid)
        return super().get(cid)


@pytest.fixture
def kubo(tmp_path: Path) -> Iterator[Daemon]:
    daemon = Daemon(tmp_path / "kubo")
    daemon.asked = []
    with serving(daemon) as server:
        daemon.api = server.api
        yield daemon


def client_of(kubo: Daemon, **settings: str) -> tuple[Client, BlockStore]:
    home = kubo.directory.parent / "home"
    client = Client(Config(home=home, data_dir=home / "node", ipfs_api=kubo.api, **settings))
    return client, WalletNode(client.session).block_store()


def test_a_forged_block_is_not_stored(kubo: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    (client, store), cid = client_of(kubo), unixfs.cid_of(b"genuine")
    monkeypatch.setattr(kubo, "get", lambda _cid: b"forged")
    with pytest.raises(CorruptBlockError):
        client.storage.fetch(str(cid))
    with pytest.raises(CorruptBlockError):
        data_sources.resolve(client.session, str(cid))
    assert not store.has(cid)
    monkeypatch.setattr(kubo, "get", lambda _cid: b"genuine")
    client.storage.fetch(str(cid))
    assert store.get(cid) == b"genuine"


@pytest.mark.parametrize("form", ["{}", "{}/", "ipfs://{}/tables", "/ipfs/{}/tables/a.csv"])
def test_a_named_folder_is_read_without_reaching_peers(kubo: Daemon, tmp_path: Path, form: str) -> None:
    (tmp_path / "data/tables").mkdir(parents=True)
    (tmp_path / "data/tables/a.csv").write_bytes(CSV)
    name = form.format(StoreClient(kubo).add(tmp_path / "data"))
    client, store = client_of(kubo)
    data_sources.resolve(client.session, name)
    assert not store.used_bytes()
    assert client.create_dataset(name).cid == client.create_dataset(tmp_path / "data").cid


def test_a_named_dataset_is_fetched(kubo: Daemon, tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(CSV)
    writer = Client(Config(home=tmp_path / "writer", data_dir=tmp_path / "writer/node", ipfs_api=kubo.api))
    dataset = writer.create_dataset(tmp_path / "a.csv").cid
    assert not kubo.used_bytes()
    assert writer.storage.publish(dataset) == dataset
    client, store = client_of(kubo)
    assert data_sources.resolve(client.session, dataset) == dataset
    assert store.is_intact(Cid.parse(dataset))


def test_mistakes_in_a_name_are_explained(kubo: Daemon, tmp_path: Path) -> None:
    folder = unixfs.put_directory({}, kubo.put).cid
    with pytest.raises(ContentNotFoundError, match="has no entry 'train'"):
        client_of(kubo)[0].create_dataset(f"{folder}/train")
    with pytest.raises(HydraError, match="config set ipfs_api"):
        Client(Config(home=tmp_path / "other")).create_dataset(str(folder))
    assert ipfs_path(f"./{folder}") is None


def test_a_hosted_networks_data_never_reaches_kubo(kubo: Daemon) -> None:
    client, store = client_of(kubo, rpc=HOSTED)
    kept = StoreClient(store).add(b"only for the class")
    with pytest.raises(HydraError, match="only for members"):
        client.storage.publish(str(kept))
    with pytest.raises(HydraError, match="only for members"):
        client.storage.publish("campaign:1")
    dataset = StoreClient(BlockStore(kubo.directory.parent / "member")).put_node({"rows": 1})
    assert data_sources.fetch(client.session, str(dataset)) == str(dataset)
    assert not kubo.asked and not kubo.used_bytes()

    public = StoreClient(kubo).add(CSV + b"4,b\n")
    assert Path(data_sources.fetch(client.session, str(public))).read_bytes() == CSV + b"4,b\n"


def test_a_hosts_home_keeps_its_data_also_while_it_names_no_network(kubo: Daemon) -> None:
    client, store = client_of(kubo)
    (client.config.home / HOST_FOLDER).mkdir(parents=True)
    for name in (str(StoreClient(store).add(b"only for the class")), "campaign:1"):
        with pytest.raises(HydraError, match="only for members"):
            client.storage.publish(name)
    assert not kubo.used_bytes()


def test_kubo_never_learns_a_campaigns_cid(kubo: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    client, store = client_of(kubo)
    dataset = StoreClient(store).put_node({"rows": 1}, pin=False)
    monkeypatch.setattr(data_sources, "_ask_network_or_bought", lambda _session, _number: str(dataset))
    assert data_sources.fetch(client.session, "campaign:1") == str(dataset)
    client.storage.fetch("campaign:1")
    assert store.is_pinned(dataset) and not kubo.asked


async def test_neither_a_peer_nor_the_chain_makes_a_node_ask_kubo(kubo: Daemon, tmp_path: Path) -> None:
    private = StoreClient(kubo).add(b"private")
    kubo.asked.clear()
    client, store = client_of(kubo)
    async with (
        WalletNode(client.session).running(None) as node,
        Host.start(tmp_path / "peer", bootstrap=[str(node.address)]) as peer,
    ):
        # A node fetches a CID that it has read on the chain in the same way.
        results = await asyncio.gather(
            *(each.fetch(private, timeout=1) for each in (peer, node)), return_exceptions=True
        )
    assert [type(each) for each in results] == [ContentNotFoundError] * 2
    assert not kubo.asked and not store.has(private)


def test_a_strangers_manifest_joins_no_private_block(kubo: Daemon) -> None:
    client, store = client_of(kubo)
    in_kubo, in_node = StoreClient(kubo).add(b"only in Kubo"), StoreClient(store).add(b"only in the node")
    from_peer = StoreClient(store).put_node([in_kubo], pin=False)
    from_ipfs = StoreClient(kubo).put_node([in_node], pin=False)
    data_sources.fetch(client.session, str(from_peer))
    for manifest in (from_peer, from_ipfs):
        with pytest.raises(StorageError):
            client.storage.fetch(str(manifest))
    assert not store.has(in_kubo) and not store.has(from_ipfs)


@pytest.mark.parametrize("name", ["..", "../up", "/up", "a/b", "", "a\0b"])
def test_an_entry_cannot_leave_its_folder(kubo: Daemon, name: str) -> None:
    root = unixfs.put_directory({name: unixfs.import_stream(io.BytesIO(CSV), kubo.put)}, kubo.put).cid
    with pytest.raises(MalformedNodeError, match="entry named"):
        data_sources.fetch(client_of(kubo)[0].session, str(root))


def test_a_few_blocks_cannot_make_an_enormous_tree(kubo: Daemon, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directories, "MAX_ENTRIES", 50)
    entry = unixfs.put_directory({}, kubo.put)
    for _ in range(40):
        entry = unixfs.put_directory({"a": entry, "b": entry}, kubo.put)
    with pytest.raises(TooLargeError, match="too many entries"):
        data_sources.fetch(client_of(kubo)[0].session, str(entry.cid))


def test_the_format_of_a_file_without_a_name_is_detected(tmp_path: Path) -> None:
    np.savez(arrays := io.BytesIO(), X=np.zeros(2))
    pq.write_table(pa.table({"a": [1]}), table := io.BytesIO())
    for suffix, content in [
        (".csv", b'text,label\n"one, two",a\n"three\nfour",b\n'),
        (".csv", "a;b\r\n1,5;2\r\n3;4\r\n".encode("utf-16")),
        (".csv.gz", gzip.compress(b"a\tb\n1\t2\n")),
        (".jsonl", b'\xef\xbb\xbf{"text": "a"}\n{"text": "b"}\n'),
        (".json", json.dumps([{"text": "a"}], indent=2).encode()),
        (".npz", arrays.getvalue()),
        (".parquet", table.getvalue()),
        (".txt", b"[Enter Hamlet]\nTo be, or not to be,\nthat is the question\n"),
    ]:
        (tmp_path / "file").write_bytes(content)
        assert guess_suffix(tmp_path / "file") == suffix


@pytest.mark.parametrize("api", ["localhost:5001", "/ip4/127.0.0.1", "http://localhost:port"])
def test_malformed_address_is_rejected(api: str) -> None:
    with pytest.raises(StorageUnavailableError, match="not a valid API address"):
        check_api_address(api)
