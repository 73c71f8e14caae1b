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

import pytest

from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.exchange import blocks
from hydra_node.p2p.exchange.blocks import PROTOCOL, BlockExchange
from hydra_node.p2p.host import API_FILE
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.transport.connection import Handler
from hydra_node.p2p.transport.frames import Message
from tests.support.ipfs.files import export_file, import_file
from tests.support.ipfs.integrity import corrupt_blocks
from tests.support.p2p.peers import TIMEOUT, peer, until

MB = 1_000_000


def data_of(size: int, seed: int = 0) -> bytes:
    return random.Random(seed).randbytes(size)


# Nodes in subprocesses


@dataclass
class Served:
    """A `hydra-node volunteer start --no-train` process and its folder."""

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
        "volunteer",
        "start",
        "--no-train",
        "--foreground",
        "--json",
        "--data-dir",
        str(folder),
        *bootstrap,
    ]
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "hydra_node",
        *arguments,
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | {"HYDRA_UPLOAD_LIMIT": str(cap)},
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(TIMEOUT):
            said = json.loads(await process.stdout.readline())
        with IpfsClient((folder / API_FILE).read_text(encoding="ascii")) as ipfs:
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
    async with contextlib.AsyncExitStack() as stack:
        first = await stack.enter_async_context(peer())
        nodes = [first] + [await stack.enter_async_context(peer(first)) for _ in range(5)]
        seeder, *leechers = (Member(node, tmp_path / node.peer_id, cap=3.0 * MB) for node in nodes)
        file = seed(seeder, data)
        await seeder.exchange.provide(file)
        await asyncio.gather(*(leecher.fetch(file) for leecher in leechers))
        for leecher in leechers:
            assert b"".join(export_file(file, leecher.store.get)) == data
            assert corrupt_blocks(leecher.store) == []
        assert 1 <= seeder.exchange.uploads.sent / len(data) <= 2.5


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
            assert b"".join(export_file(file, leecher.store().get)) == data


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
            before = {path: path.stat().st_mtime_ns for path in leecher.folder.glob("store/blocks/*/*")}
        async with served(tmp_path / "leecher", seeder.address, cap=2) as again:
            await again.pin(file)
            assert b"".join(export_file(file, again.store().get)) == data
            assert {path: path.stat().st_mtime_ns for path in before} == before, "a block was fetched again"


# In-process nodes, some of them malicious


class Member:
    """A downloading node with its own store."""

    def __init__(
        self,
        node: PeerNode,
        folder: Path,
        *,
        cap: float | None = None,
        quota: int | None = None,
    ) -> None:
        self.node = node
        self.store = BlockStore(folder)
        self.store.read_quota = lambda: quota
        self.exchange = BlockExchange(node, self.store, cap)

    async def fetch(self, root: Cid) -> None:
        reader = FetchingReader(self.store, self.exchange.fetch, self.exchange.fetch_leaves)
        async with asyncio.timeout(120):
            await reader.fetch_dag(root)


def seed(member: Member, data: bytes) -> Cid:
    return import_file(io.BytesIO(data), member.store.put)


def corrupting_handler(store: BlockStore) -> Handler:
    """Return a `blocks/1` handler that flips one bit of every leaf."""

    async def serve(sender: PeerId, message: Message) -> Message:
        cid = Cid.from_bytes(message.body)
        block = bytearray(store.get(cid))
        if cid.codec is Multicodec.RAW:
            block[-1] ^= 1
        return Message(payload=block)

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
            attacker.node.transport.handlers[PROTOCOL] = corrupting_handler(attacker.store)
        for member in (seeder, *attackers):
            await member.exchange.provide(root)
        await asyncio.gather(*(member.fetch(root) for member in honest))
        for member in honest:
            assert corrupt_blocks(member.store) == []
            assert b"".join(export_file(root, member.store.get)) == data
            assert member.exchange.banned.keys() <= {attacker.node.peer_id for attacker in attackers}
        caught = set().union(*(member.exchange.banned.keys() for member in honest))
        assert caught == {attacker.node.peer_id for attacker in attackers}


async def test_a_provider_without_the_leaves_does_not_stall_download(tmp_path: Path) -> None:
    data = data_of(5 * MB, 4)
    async with peer() as one, peer(one) as impostor, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        root = seed(seeder, data)
        empty = BlockStore(tmp_path / "boaster")
        exchange = BlockExchange(impostor, empty)
        empty.put(root, seeder.store.get(root))
        await exchange.provide(root)
        await seeder.exchange.provide(root)
        await mine.fetch(root)
        assert b"".join(export_file(root, mine.store.get)) == data
        assert mine.exchange.banned.keys() == frozenset()


async def test_stall_error_names_the_missing_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "STALL_SECONDS", 0.5)
    monkeypatch.setattr(blocks, "FETCH_SECONDS", 1.0)
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        root = seed(seeder, data_of(5 * MB, 6))
        lost = list(seeder.store.walk(root))[-1]
        seeder.store._path(lost.digest).unlink()
        await seeder.exchange.provide(root)
        with pytest.raises(ContentNotFoundError, match=str(lost)):
            await mine.fetch(root)
        seeder.store.put(lost, data_of(5 * MB, 6)[19 * unixfs.CHUNK_BYTES :])
        await mine.fetch(root)


async def test_a_full_store_ends_the_download_with_its_own_error(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine", quota=MB)
        root = seed(seeder, data_of(5 * MB, 7))
        await seeder.exchange.provide(root)
        with pytest.raises(StorageError, match=r"bytes would exceed the|the disk has no"):
            await mine.fetch(root)


async def test_concurrent_callers_share_one_download(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        data = data_of(5 * MB, 8)
        root = seed(seeder, data)
        await seeder.exchange.provide(root)
        await asyncio.gather(mine.fetch(root), mine.fetch(root))
        assert seeder.exchange.uploads.sent <= len(data) + 2 * unixfs.CHUNK_BYTES


async def test_a_last_leaf_is_found_through_the_providers_of_its_root(tmp_path: Path) -> None:
    async with peer() as one, peer(one) as reader:
        seeder, mine = Member(one, tmp_path / "seeder"), Member(reader, tmp_path / "mine")
        root = seed(seeder, data_of(MB))
        await seeder.exchange.provide(root)
        *stored, last = seeder.store.walk(root)
        mine.store.put_all({cid: seeder.store.get(cid) for cid in stored})
        await mine.fetch(root)
        assert mine.store.has(last)


async def test_blocks_that_a_source_withholds_are_requested_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(blocks, "LAST_BLOCKS_SECONDS", 0.1)
    async with peer() as one, peer(one) as reader:
        store, mine = BlockStore(tmp_path / "source"), Member(reader, tmp_path / "mine")
        root = import_file(io.BytesIO(data_of(MB)), store.put)
        asked = {root}

        async def ignore_first_request(_sender: PeerId, message: Message) -> Message:
            cid = Cid.from_bytes(message.body)
            if cid not in asked:
                asked.add(cid)
                await asyncio.Event().wait()
            return Message(payload=store.get(cid))

        one.handle(PROTOCOL, ignore_first_request)
        await reader.request(one.peer_id, "echo/1")
        async with asyncio.timeout(blocks.REQUEST_SECONDS - 1):
            await mine.fetch(root)


async def test_a_trickling_source_yields_its_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(blocks, "MAX_SOURCES", 1)
    monkeypatch.setattr(blocks, "TURN_SECONDS", 0.2)
    monkeypatch.setattr(blocks, "DISCOVERY_SECONDS", 0.1)
    async with peer() as slow, peer(slow) as fast, peer(slow) as reader:
        store = BlockStore(tmp_path / "source")
        root = import_file(io.BytesIO(data_of(8 * MB)), store.put)
        has_place = asyncio.Event()
        served_quickly = set()

        async def trickle(_sender: PeerId, message: Message) -> Message:
            cid = Cid.from_bytes(message.body)
            if cid != root:
                has_place.set()
                await asyncio.sleep(0.5)
            return Message(payload=store.get(cid))

        async def serve_second(_sender: PeerId, message: Message) -> Message:
            await has_place.wait()
            cid = Cid.from_bytes(message.body)
            served_quickly.add(cid)
            return Message(payload=store.get(cid))

        for source, handler in ((slow, trickle), (fast, serve_second)):
            source.handle(PROTOCOL, handler)
            await reader.request(source.peer_id, "echo/1")
        await Member(reader, tmp_path / "mine").fetch(root)
        assert served_quickly - {root}
