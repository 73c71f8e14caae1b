"""A faulty Kubo daemon changes no result. Tests with real daemons are in tests/integration/ipfs/kubo."""

from pathlib import Path

import pytest

from hydra_node import Client, Config, HydraError
from hydra_node.chain.rpc.hosted_url import HostAccess
from hydra_node.client.storage import Storage
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import CorruptBlockError, StorageUnavailableError
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.ipfs.kubo.client import check_api_address
from tests.support.ipfs.server import serving


def test_a_forged_block_is_not_stored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    forging, store, cid = BlockStore(tmp_path / "kubo"), BlockStore(tmp_path / "node"), cid_of(b"genuine")
    monkeypatch.setattr(forging, "get", lambda _cid: b"forged")
    with serving(forging) as kubo:
        with pytest.raises(CorruptBlockError):
            Storage(store, str, kubo.api).fetch(str(cid))
        assert not store.has(cid)
        monkeypatch.setattr(forging, "get", lambda _cid: b"genuine")
        Storage(store, str, kubo.api).fetch(str(cid))
    assert store.get(cid) == b"genuine"


def test_a_hosted_networks_data_never_reaches_kubo(tmp_path: Path) -> None:
    rpc = HostAccess(bytes(32), bytes(32), ("127.0.0.1:8490",)).url
    client = Client(Config(home=tmp_path, rpc=rpc, ipfs_api="/ip4/127.0.0.1/tcp/5001"))
    with pytest.raises(HydraError, match="uses no Kubo daemon"):
        client.storage.publish(str(cid_of(b"only for the class")))


@pytest.mark.parametrize("api", ["localhost:5001", "/ip4/127.0.0.1", "http://localhost:port"])
def test_malformed_address_is_rejected(api: str) -> None:
    with pytest.raises(StorageUnavailableError, match="not a valid API address"):
        check_api_address(api)
