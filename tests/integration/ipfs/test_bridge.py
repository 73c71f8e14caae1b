"""A faulty Kubo daemon changes no result. Tests with real daemons are in tests/integration/ipfs/kubo."""

import asyncio
from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageUnavailableError
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.ipfs.kubo.server import KuboRpcServer
from hydra_node.p2p.host import Host


async def test_forged_block_is_reported_and_not_stored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    forging, cid = BlockStore(tmp_path / "kubo"), cid_of(b"genuine")
    monkeypatch.setattr(forging, "get", lambda _cid: b"forged")
    async with KuboRpcServer(forging) as kubo, Host.start(tmp_path / "node", ipfs_api=kubo.api) as host:
        while "do not hash to" not in caplog.text:
            with pytest.raises(ContentNotFoundError):
                await host.fetch(cid, timeout=0.2)
        assert not host.store.has(cid)
        monkeypatch.setattr(forging, "get", lambda _cid: b"genuine")
        assert await asyncio.to_thread(host.ipfs.cat, cid) == b"genuine"


@pytest.mark.parametrize("api", ["localhost:5001", "/ip4/127.0.0.1", "http://localhost:port"])
async def test_malformed_address_is_rejected(tmp_path: Path, api: str) -> None:
    with pytest.raises(StorageUnavailableError, match="not a valid API address"):
        async with Host.start(tmp_path, ipfs_api=api):
            pytest.fail("the host started")
