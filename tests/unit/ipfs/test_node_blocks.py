"""A node's threads use its store directly, and wait for peers only as long as they are told to."""

import asyncio

import pytest

from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.offline import StoreClient
from hydra_node.ipfs.blockstore.online import NodeBlocks
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageUnavailableError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

ABSENT = Cid.of(Multicodec.RAW, b"absent")


class Peer:
    def __init__(self, folder):
        self.own, self.store = BlockStore(folder / "peer"), BlockStore(folder / "node")
        self.asked, self.is_stuck = [], asyncio.Event()
        self.blocks = NodeBlocks(self.store, FetchingReader(self.store, self.fetch))

    async def fetch(self, *cids):
        self.asked += cids
        if ABSENT in cids:
            self.is_stuck.set()
            await asyncio.Future()
        self.store.put_all({cid: self.own.get(cid) for cid in cids})


async def test_only_a_missing_or_corrupt_block_is_fetched(tmp_path):
    peer = Peer(tmp_path)
    cid = StoreClient(peer.own).add(b"weights")
    async with peer.blocks as blocks:
        assert [await asyncio.to_thread(blocks.block, cid) for _ in range(2)] == [b"weights"] * 2
        assert peer.asked == [cid]
        next((tmp_path / "node").rglob(cid.digest.hex())).write_bytes(b"damaged")
        assert await asyncio.to_thread(blocks.block, cid) == b"weights"
        assert peer.asked == [cid, cid]


async def test_a_pin_downloads_a_file_within_its_limit(tmp_path):
    peer, content = Peer(tmp_path), bytes(range(251)) * 4000
    cid = StoreClient(peer.own).add(content)
    async with peer.blocks as blocks:
        with pytest.raises(TooLargeError):
            await asyncio.to_thread(blocks.pin, cid, max_bytes=len(content) // 2)
        assert not peer.store.pins()
        await asyncio.to_thread(blocks.pin, cid)
    assert cid in peer.store.pins()
    assert blocks.cat(cid) == content


@pytest.mark.parametrize("method", ["block", "pin"])
async def test_a_silent_peer_is_given_up(tmp_path, monkeypatch, method):
    monkeypatch.setattr("hydra_node.ipfs.blockstore.online.PROGRESS_SECONDS", 0.01)
    async with Peer(tmp_path).blocks as blocks:
        with pytest.raises(ContentNotFoundError, match="before the deadline"):
            await asyncio.to_thread(getattr(blocks, method), ABSENT, timeout=0.02)


@pytest.mark.parametrize("method", ["block", "pin"])
async def test_stopping_the_node_ends_every_wait(tmp_path, method):
    peer = Peer(tmp_path)
    async with peer.blocks as blocks:
        waiting = asyncio.create_task(asyncio.to_thread(getattr(blocks, method), ABSENT))
        await peer.is_stuck.wait()
    for call in (waiting, asyncio.to_thread(getattr(blocks, method), ABSENT)):
        with pytest.raises(StorageUnavailableError, match="has stopped"):
            await call
