"""Block exchange with malicious, crashed and empty peers."""

import asyncio
import io
import os
import time
from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore import seals, tags
from hydra_node.ipfs.blockstore.fetching import FetchingReader
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, CorruptBlockError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.p2p.errors import RemoteError
from hydra_node.p2p.exchange.blocks import PROTOCOL, BlockExchange, provider_key
from hydra_node.p2p.host import Host
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.connection import Handler
from hydra_node.p2p.transport.frames import Message
from tests.support.ipfs.files import export_file, import_file
from tests.support.ipfs.integrity import count_blocks
from tests.support.p2p.peers import address_of, peer, until

FILE = os.urandom(3 * 1024 * 1024 + 17)


def filled(directory: Path, data: bytes = FILE) -> tuple[BlockStore, Cid]:
    store = BlockStore(directory)
    return store, import_file(io.BytesIO(data), store.put)


def content(store: BlockStore, root: Cid) -> bytes:
    return b"".join(export_file(root, store.get))


async def fetch_all(exchange: BlockExchange, store: BlockStore, root: Cid) -> None:
    """Fetch a file block by block, without a swarm."""
    async with asyncio.timeout(60):
        await FetchingReader(store, exchange.fetch).fetch_dag(root)


async def known_to(exchange: BlockExchange, root: Cid, count: int) -> bool:
    return len(await exchange.providers(root)) == count


def corrupting_handler(store: BlockStore) -> tuple[list[Cid], Handler]:
    """Return a handler that records requests and serves blocks with one bit flipped."""
    asked: list[Cid] = []

    async def serve(sender: PeerId, message: Message) -> Message:
        asked.append(Cid.from_bytes(message.body))
        block = bytearray(store.get(asked[-1]))
        block[0] ^= 1
        return Message(payload=block)

    return asked, serve


def counted(handler: Handler, served: dict[PeerId, int], name: PeerId) -> Handler:
    """Wrap a handler to count its calls under `name`."""

    async def serve(sender: PeerId, message: Message) -> Message | None:
        served[name] = served.get(name, 0) + 1
        return await handler(sender, message)

    return serve


async def test_fetch_succeeds_with_one_malicious_provider(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "honest")
    async with peer() as honest, peer(honest) as attacker, peer(honest) as reader:
        await BlockExchange(honest, store).provide(root)
        asked, serve = corrupting_handler(store)
        attacker.handle(PROTOCOL, serve)
        await attacker.dht.publish(provider_key(root), b"", 600)
        mine = BlockStore(tmp_path / "mine")
        exchange = BlockExchange(reader, mine)
        await until(lambda: known_to(exchange, root, 2))
        await fetch_all(exchange, mine, root)
        assert content(mine, root) == FILE
        for _ in range(4):  # provider rotation reaches the malicious peer within a few files
            if exchange.banned.keys():
                break
            more = import_file(io.BytesIO(os.urandom(1000)), store.put)
            await honest.dht.publish(provider_key(more), b"", 600)
            await attacker.dht.publish(provider_key(more), b"", 600)
            await fetch_all(exchange, mine, more)
        assert exchange.banned.keys() == {attacker.peer_id}
        count = len(asked)
        other = import_file(io.BytesIO(os.urandom(1000)), store.put)
        await honest.dht.publish(provider_key(other), b"", 600)
        await attacker.dht.publish(provider_key(other), b"", 600)
        await fetch_all(exchange, mine, other)
        assert len(asked) == count, "a banned peer received another request"


async def test_two_honest_providers_share_the_load(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "one")
    served: dict[PeerId, int] = {}
    async with peer() as one, peer(one) as two, peer(one) as reader:
        for node in (one, two):
            exchange = BlockExchange(node, store)
            node.transport.handlers[PROTOCOL] = counted(node.transport.handlers[PROTOCOL], served, node.peer_id)
            await exchange.provide(root)
        mine = BlockStore(tmp_path / "mine")
        await fetch_all(BlockExchange(reader, mine), mine, root)
        assert content(mine, root) == FILE
        assert all(served.get(node.peer_id, 0) >= 2 for node in (one, two)), served


async def test_fetch_fails_over_when_a_provider_dies(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "one")
    async with peer() as one, peer(one) as reader:
        await BlockExchange(one, store).provide(root)
        mine = BlockStore(tmp_path / "mine")
        exchange = BlockExchange(reader, mine)
        async with peer(one) as dying:
            await dying.dht.publish(provider_key(root), b"", 600)
            await until(lambda: known_to(exchange, root, 2))
        await fetch_all(exchange, mine, root)
        assert content(mine, root) == FILE


async def test_single_reads_do_not_each_wait_for_a_provider_that_has_left(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "full")
    _, *leaves = store.walk(root)
    async with peer() as validator, peer(validator) as reader:
        BlockExchange(validator, store)
        exchange = BlockExchange(reader, BlockStore(tmp_path / "mine"))
        async with peer(validator) as sponsor:
            await BlockExchange(sponsor, store).provide(root)
            await until(lambda: known_to(exchange, root, 1))
            await exchange.fetch(root)
        await reader.connect(address_of(validator))
        await exchange.fetch(leaves[0])
        for leaf in leaves[1:]:
            first_asked, *_ = await anext(exchange.candidates(leaf))
            assert first_asked == validator.peer_id
            await exchange.fetch(leaf)


async def test_a_silent_provider_delays_only_one_read(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "full")
    _, *leaves = store.walk(root)
    requests: list[Message] = []

    async def keep_silent(_sender: PeerId, message: Message) -> Message:
        requests.append(message)
        await asyncio.Event().wait()
        return message

    async with peer() as honest, peer(honest) as silent, peer(honest) as reader:
        await BlockExchange(honest, store).provide(root)
        silent.handle(PROTOCOL, keep_silent)
        await silent.dht.publish(provider_key(root), b"", 600)
        exchange = BlockExchange(reader, BlockStore(tmp_path / "mine"))
        await until(lambda: known_to(exchange, root, 2))
        for block in (root, *leaves):
            await exchange.fetch(block)
    assert len(requests) <= 1


async def test_missing_content_times_out(tmp_path: Path) -> None:
    async with peer() as a, peer(a) as b:
        BlockExchange(a, BlockStore(tmp_path / "a"))
        exchange = BlockExchange(b, BlockStore(tmp_path / "b"))
        with pytest.raises(ContentNotFoundError, match=r"within 0\.5 s"):
            await exchange.fetch(unixfs.cid_of(b"nobody"), timeout=0.5)


async def test_content_published_during_a_fetch_is_found(tmp_path: Path) -> None:
    async with peer() as a, peer(a) as b:
        store = BlockStore(tmp_path / "a")
        there = BlockExchange(a, store)
        mine = BlockStore(tmp_path / "b")
        exchange = BlockExchange(b, mine)
        seeking = asyncio.create_task(exchange.fetch(unixfs.cid_of(FILE), timeout=60))
        root = import_file(io.BytesIO(FILE), store.put)
        await there.provide(root)
        await seeking
        assert mine.has(root)


async def test_malformed_request_is_rejected(tmp_path: Path) -> None:
    async with peer() as a, peer(a) as b:
        BlockExchange(a, BlockStore(tmp_path / "a"))
        for body in (b"", b"\xff", b"no cid"):
            with pytest.raises(RemoteError) as caught:
                await b.request(a.peer_id, PROTOCOL, body)
            assert caught.value.name == "InvalidCidError"


async def test_hosts_exchange_content_through_kubo_rpc(tmp_path: Path) -> None:
    async with (
        Host.start(tmp_path / "a") as a,
        Host.start(tmp_path / "b", bootstrap=[str(a.address)]) as b,
        Host.start(tmp_path / "c", bootstrap=[str(a.address)]) as c,
    ):
        file = await asyncio.to_thread(a.ipfs.add, FILE)
        node = await asyncio.to_thread(a.ipfs.put_node, {"file": file})
        assert await asyncio.to_thread(b.ipfs.get_node, node) == {"file": file}
        assert await asyncio.to_thread(b.ipfs.cat, file) == FILE
        await asyncio.to_thread(c.ipfs.pin, node)
        assert content(c.store, file) == FILE
        assert node in c.store.pins()


async def test_pin_fetches_linked_files_from_other_providers(tmp_path: Path) -> None:
    """A dataset manifest links submissions stored by validators that have never seen the manifest."""
    async with Host.start(tmp_path / "a") as one, Host.start(tmp_path / "b", bootstrap=[str(one.address)]) as two:
        files = [await asyncio.to_thread(one.ipfs.add, os.urandom(size)) for size in (100, 600_000)]
        async with asyncio.timeout(20):
            document = await asyncio.to_thread(two.ipfs.put_node, {"files": list(files)})
        assert [two.store.has(cid) for cid in two.store.walk(document)] == [True] * 6


async def test_pinned_file_outlives_its_publisher(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "b") as b:
        async with Host.start(tmp_path / "a", bootstrap=[str(b.address)]) as a:
            file = await asyncio.to_thread(a.ipfs.add, FILE)
            await asyncio.to_thread(b.ipfs.pin, file)
        async with Host.start(tmp_path / "c", bootstrap=[str(b.address)]) as c:
            assert await asyncio.to_thread(c.ipfs.cat, file) == FILE


async def test_tagged_file_is_provided_until_its_last_tag_is_discarded(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "a") as a, Host.start(tmp_path / "b", bootstrap=[str(a.address)]) as b:
        file = await asyncio.to_thread(a.ipfs.add, FILE, pin=False)
        for name in ("job 1", "job 2"):
            await asyncio.to_thread(a.ipfs.put_node, tags.node(name, file))
        tags.discard(a.store, "job 1".__eq__)
        assert await asyncio.to_thread(b.ipfs.cat, file) == FILE
        tags.discard(a.store, "job 2".__eq__)
        assert count_blocks(a.store) == 0


async def test_a_host_keeps_its_identity_and_blocks(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "a") as a:
        first = a.peer_id
        file = await asyncio.to_thread(a.ipfs.add, b"kept")
    async with Host.start(tmp_path / "a") as a:
        assert a.peer_id == first
        assert await asyncio.to_thread(a.ipfs.cat, file) == b"kept"
        assert address_of(a.node) == a.address


async def test_corrupt_pinned_block_is_refetched(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "a") as a, Host.start(tmp_path / "b", bootstrap=[str(a.address)]) as b:
        file = await asyncio.to_thread(a.ipfs.add, FILE)
        await asyncio.to_thread(b.ipfs.pin, file)
        leaf = list(b.store.walk(file))[2]
        damaged = next((b.store.directory / "blocks").glob(f"*/{leaf.digest.hex()}"))
        damaged.write_bytes(b"not what it was")
        with pytest.raises(CorruptBlockError):
            b.store.get(leaf)
        assert b.store.incomplete_pins() == [file]
        await until(lambda: not b.store.incomplete_pins())
        assert content(b.store, file) == FILE


async def test_a_timeout_that_coincides_with_the_end_of_a_lookup_ends_the_fetch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    delays = iter([0.5])

    async def lookup(_cid: Cid) -> list[PeerId]:
        time.sleep(next(delays, 0))  # noqa: ASYNC251  a busy event loop, which then sees both at once
        return []

    async with peer() as node:
        exchange = BlockExchange(node, BlockStore(tmp_path))
        monkeypatch.setattr(exchange, "providers", lookup)
        with pytest.raises(ContentNotFoundError):
            await asyncio.wait_for(exchange.fetch(unixfs.cid_of(b"absent"), timeout=0.4), 20)


async def test_a_sealed_block_goes_only_to_a_peer_that_has_sealed_it_too(tmp_path: Path) -> None:
    store, root = filled(tmp_path / "judge", b"a judgment")
    seals.seal(store, root, campaign=1)
    async with peer() as judge, peer(judge) as validator:
        BlockExchange(judge, store).may_unseal = lambda _peer, _campaign, keeps_seal: keeps_seal
        own_store = BlockStore(tmp_path / "validator")
        exchange = BlockExchange(validator, own_store)
        with pytest.raises(RemoteError, match="not here"):
            await exchange.request_block(judge.peer_id, root)
        seals.seal(own_store, root, campaign=1)
        assert await exchange.request_block(judge.peer_id, root) == store.get(root)
