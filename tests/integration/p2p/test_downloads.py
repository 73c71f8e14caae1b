"""Swarm downloads: seeder load and fault tolerance."""

import asyncio
import contextlib
import io
import json
import os
import random
import sys
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, QuotaExceededError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.exchange import inventory
from hydra_node.p2p.exchange.banlist import BanList
from hydra_node.p2p.exchange.blocks import PROTOCOL, BlockExchange, BlockSizes, ExchangeOptions, Want, provider_key
from hydra_node.p2p.exchange.download import HAVE, JOIN, Downloads, Have, Join, JoinResponse
from hydra_node.p2p.host import read_api_address
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.connection import Handler
from hydra_node.p2p.transport.frames import Message
from tests.support.ipfs.integrity import corrupt_blocks
from tests.support.p2p.peers import TIMEOUT, peer, until

MB = 1_000_000


def data_of(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


# Nodes in subprocesses


@dataclass
class Served:
    """A `hydra-node node start` process and its folder."""

    process: asyncio.subprocess.Process
    folder: Path
    address: str
    ipfs: IpfsClient

    def store(self) -> BlockStore:
        return BlockStore(self.folder / "store")

    async def pin(self, file: Cid) -> None:
        await asyncio.to_thread(self.ipfs.pin, file, timeout=120)

    async def kill(self) -> None:
        self.process.kill()
        await self.process.wait()


@contextlib.asynccontextmanager
async def served(folder: Path, *start: str, cap: float) -> AsyncIterator[Served]:
    """Run a node that bootstraps from `start` and uploads at most `cap` MB/s."""
    bootstrap = [part for address in start for part in ("--bootstrap", address)]
    arguments = [
        "node",
        "start",
        "--foreground",
        "--locked",
        "--json",
        "--data-dir",
        str(folder),
        "--upload-limit",
        str(cap),
        *bootstrap,
    ]
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "hydra_node", *arguments, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(TIMEOUT):
            said = json.loads(await process.stdout.readline())
        with IpfsClient(read_api_address(folder)) as ipfs:
            yield Served(process, folder, said["address"], ipfs)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


@contextlib.asynccontextmanager
async def swarm(folder: Path, count: int, *, cap: float) -> AsyncIterator[list[Served]]:
    """Run nodes that bootstrap from the second one, so that the first can be killed."""
    async with contextlib.AsyncExitStack() as stack:
        entry = await stack.enter_async_context(served(folder / "1", cap=cap))
        others = [
            await stack.enter_async_context(served(folder / str(number), entry.address, cap=cap))
            for number in (0, *range(2, count))
        ]
        yield [others[0], entry, *others[1:]]


def stored_blocks(nodes: Sequence[Served], leaves: Sequence[Cid]) -> set[Cid]:
    """Return the union of the nodes' blocks."""
    return {cid for node in nodes for cid in leaves if node.store().has(cid)}


def leaves_of(node: Served, file: Cid) -> list[Cid]:
    return [cid for cid in node.store().walk(file) if cid != file]


@pytest.mark.slow
async def test_the_seeder_sends_little_more_than_one_copy(tmp_path: Path) -> None:
    data = data_of(10 * MB)
    async with swarm(tmp_path, 6, cap=3) as (seeder, *leechers):
        file = await asyncio.to_thread(seeder.ipfs.add, data)
        await asyncio.gather(*(leecher.pin(file) for leecher in leechers))
        for leecher in leechers:
            assert b"".join(unixfs.export_file(file, leecher.store().get)) == data
            assert corrupt_blocks(leecher.store()) == []
        copies = (await bandwidth(seeder))["TotalOut"] / len(data)
        assert 1 <= copies <= 2.5


async def bandwidth(node: Served) -> dict[str, int]:
    """Return the result of `stats/bw`."""
    import requests

    answer = await asyncio.to_thread(requests.post, f"{read_api_address(node.folder)}/api/v0/stats/bw", timeout=10)
    found: dict[str, int] = answer.json()
    return found


@pytest.mark.slow
async def test_all_finish_when_the_seeder_dies_as_soon_as_the_swarm_has_every_block(tmp_path: Path) -> None:
    data = data_of(10 * MB, 1)
    async with swarm(tmp_path, 5, cap=2) as (seeder, *leechers):
        file = await asyncio.to_thread(seeder.ipfs.add, data)
        leaves = await asyncio.to_thread(leaves_of, seeder, file)
        *early, late = leechers
        pins = [asyncio.create_task(leecher.pin(file)) for leecher in early]
        await until(lambda: stored_blocks(early, leaves) == set(leaves))
        await seeder.kill()
        # This node starts empty, however far the others have progressed.
        await asyncio.gather(*pins, late.pin(file))
        for leecher in leechers:
            assert b"".join(unixfs.export_file(file, leecher.store().get)) == data


@pytest.mark.slow
async def test_killed_leecher_resumes(tmp_path: Path) -> None:
    data = data_of(8 * MB, 2)
    async with served(tmp_path / "seeder", cap=2) as seeder:
        file = await asyncio.to_thread(seeder.ipfs.add, data)
        leaves = await asyncio.to_thread(leaves_of, seeder, file)
        async with served(tmp_path / "leecher", seeder.address, cap=2) as leecher:
            pin = asyncio.create_task(leecher.pin(file))
            await until(lambda: len(stored_blocks([leecher], leaves)) >= len(leaves) // 2)
            await leecher.kill()
            with contextlib.suppress(Exception):
                await pin
            before = sum(leecher.store().size(cid) for cid in stored_blocks([leecher], leaves))
        async with served(tmp_path / "leecher", seeder.address, cap=2) as again:
            await again.pin(file)
            assert b"".join(unixfs.export_file(file, again.store().get)) == data
            assert (await bandwidth(again))["TotalIn"] <= len(data) - before + unixfs.CHUNK_BYTES


# In-process nodes, some of them malicious


class Member:
    """A downloading node with its own store."""

    def __init__(
        self,
        node: PeerNode,
        folder: Path,
        *,
        cap: float | None = None,
        stall_timeout: float = 30.0,
        quota: int | None = None,
    ) -> None:
        self.node = node
        self.store = BlockStore(folder)
        self.store.set_quota(quota)
        options = ExchangeOptions(upload=cap)
        self.exchange = BlockExchange(node, self.store, options, BanList(folder / "banlist.json"))
        self.downloads = Downloads(node, self.store, self.exchange, stall_timeout=stall_timeout)

    async def fetch(self, root: Cid) -> None:
        reader = FetchingReader(self.store, self.exchange.fetch, self.downloads.fetch_below)
        async with asyncio.timeout(120):
            await reader.fetch_dag(root)


def seed(member: Member, data: bytes) -> Cid:
    return unixfs.import_file(io.BytesIO(data), member.store.put)


def corrupting_handler(store: BlockStore) -> Handler:
    """Return a `blocks/1` handler that flips one bit of every block."""

    async def serve(sender: PeerId, message: Message) -> Message:
        cids = [Cid.from_bytes(data) for data in msgspec.msgpack.decode(message.body, type=Want).cids]
        blocks = [bytearray(store.get(cid)) if store.has(cid) else bytearray(b"x") for cid in cids]
        for block in blocks:
            block[-1] ^= 1
        return Message(msgspec.msgpack.encode(BlockSizes([len(block) for block in blocks])), b"".join(blocks))

    return serve


@pytest.mark.slow
async def test_no_corrupt_block_is_stored_with_a_fifth_of_peers_malicious(tmp_path: Path) -> None:
    data = data_of(6 * MB, 3)
    async with contextlib.AsyncExitStack() as stack:
        first = await stack.enter_async_context(peer())
        nodes = [first] + [await stack.enter_async_context(peer(first)) for _ in range(9)]
        members = [Member(node, tmp_path / str(number), cap=2.0 * MB) for number, node in enumerate(nodes)]
        seeder, attackers, honest = members[0], members[1:3], members[3:]
        root = seed(seeder, data)
        for attacker in attackers:
            seed(attacker, data)
            attacker.node._handlers[PROTOCOL] = corrupting_handler(attacker.store)
        for member in (seeder, *attackers):
            await member.exchange.provide(root)
        await asyncio.gather(*(member.fetch(root) for member in honest))
        for member in honest:
            assert corrupt_blocks(member.store) == []
            assert b"".join(unixfs.export_file(root, member.store.get)) == data
            assert member.exchange.banlist.peers <= {attacker.node.peer_id for attacker in attackers}
        caught = set().union(*(member.exchange.banlist.peers for member in honest))
        assert caught == {attacker.node.peer_id for attacker in attackers}
        assert all(
            BanList(tmp_path / str(n) / "banlist.json").peers == members[n].exchange.banlist.peers for n in range(3, 10)
        )


async def test_false_bitmap_does_not_stall_download(tmp_path: Path) -> None:
    data = data_of(3 * MB, 4)
    async with peer() as one, peer(one) as impostor, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        root = seed(seeder, data)
        empty = BlockStore(tmp_path / "boaster")
        exchange = BlockExchange(impostor, empty)

        async def claim_all(sender: PeerId, message: Message) -> Message:
            count = msgspec.msgpack.decode(message.body, type=Join).count
            return Message(msgspec.msgpack.encode(JoinResponse(known=True)), inventory.to_bitmap(range(count), count))

        impostor.handle(JOIN, claim_all)
        await exchange.provide(root)
        await seeder.exchange.provide(root)
        await mine.fetch(root)
        assert b"".join(unixfs.export_file(root, mine.store.get)) == data
        assert mine.exchange.banlist.peers == frozenset()


async def test_invalid_bitmaps_and_have_messages_are_harmless(tmp_path: Path) -> None:
    data = data_of(3 * MB, 5)
    async with peer() as one, peer(one) as rude, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        root = seed(seeder, data)

        async def short(sender: PeerId, message: Message) -> Message:
            have = Have(bytes(root), 0, [0, 5000])
            await rude.send(sender, HAVE, msgspec.msgpack.encode(have))
            return Message(msgspec.msgpack.encode(JoinResponse(known=True)), b"\xff")

        rude.handle(JOIN, short)
        await rude.dht.publish(provider_key(root), b"", 600)
        await seeder.exchange.provide(root)
        await mine.fetch(root)
        assert b"".join(unixfs.export_file(root, mine.store.get)) == data


async def test_malformed_messages_are_rejected(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as other:
        seeder = Member(one, tmp_path / "seeder")
        root = seed(seeder, data_of(MB))
        good = bytes(root)
        for body, payload in (
            (b"", b""),
            (msgspec.msgpack.encode([good, -1, 4]), b"\0"),
            (msgspec.msgpack.encode([good, 0, 10**9]), b"\0"),
            (msgspec.msgpack.encode([b"no cid", 0, 4]), b"\0"),
            (msgspec.msgpack.encode(Join(good, 0, 4)), b""),
            (msgspec.msgpack.encode(Join(good, 0, 5)), b"\0"),
        ):
            with pytest.raises(RemoteError) as caught:
                await other.request(one.peer_id, JOIN, body, payload)
            assert caught.value.name == "MalformedFrameError"
        answer = await other.request(one.peer_id, JOIN, msgspec.msgpack.encode(Join(good, 0, 4)), b"\0")
        assert inventory.from_bitmap(answer.payload, 4) == [0, 1, 2, 3]


async def test_join_reports_unknown_root(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as other:
        Member(one, tmp_path / "one")
        body = msgspec.msgpack.encode(Join(bytes(unixfs.cid_of(data_of(MB))), 0, 4))
        answer = await other.request(one.peer_id, JOIN, body, b"\0")
        assert not msgspec.msgpack.decode(answer.body, type=JoinResponse).known


async def test_stall_error_reports_missing_block_count(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine", stall_timeout=1.0)
        root = seed(seeder, data_of(2 * MB, 6))
        lost = list(seeder.store.walk(root))[-1]
        seeder.store._path(lost.digest).unlink()
        await seeder.exchange.provide(root)
        with pytest.raises(ContentNotFoundError, match="1 of 8 blocks"):
            await mine.fetch(root)
        seeder.store.put(lost, data_of(2 * MB, 6)[7 * unixfs.CHUNK_BYTES :])
        await mine.fetch(root)


async def test_a_full_store_ends_the_download_with_its_own_error(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine", quota=MB)
        root = seed(seeder, data_of(2 * MB, 7))
        await seeder.exchange.provide(root)
        with pytest.raises(QuotaExceededError):
            await mine.fetch(root)


async def test_concurrent_callers_share_one_download(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        data = data_of(4 * MB, 8)
        root = seed(seeder, data)
        await seeder.exchange.provide(root)
        await asyncio.gather(mine.fetch(root), mine.fetch(root))
        assert mine.exchange.received <= len(data) + 2 * unixfs.CHUNK_BYTES


async def test_segments_download_sequentially(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inventory, "SEGMENT", 3)
    monkeypatch.setattr("hydra_node.p2p.exchange.download.SEGMENT", 3)
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        data = os.urandom(6 * unixfs.CHUNK_BYTES)
        root = seed(seeder, data)
        await seeder.exchange.provide(root)
        await mine.fetch(root)
        assert b"".join(unixfs.export_file(root, mine.store.get)) == data
