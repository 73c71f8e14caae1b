"""Strangers get little of a trainer's uplink and no relay, while those on whom its pay depends are not held up."""

import asyncio
import contextlib
from dataclasses import replace
from pathlib import Path

import pytest

from hydra_node.daemon.training import TRAINER_PEER
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.dht import messages, records
from hydra_node.p2p.dht.rpc import DhtProtocol
from hydra_node.p2p.errors import InvalidDatagramError, RemoteError
from hydra_node.p2p.exchange.blocks import PROTOCOL, BlockExchange
from hydra_node.p2p.identity import Identity
from hydra_node.p2p.nat.reachability import CONCURRENT_PROBES, MAX_OBSERVERS, addresses
from hydra_node.p2p.node.peer import PeerNode
from hydra_node.p2p.tasks import cancel_all
from hydra_node.p2p.transport.upload_scheduler import BULK
from tests.support.p2p.peers import address_of, peer, until

BLOCK = bytes(100_000)
CID = Cid.of(Multicodec.RAW, BLOCK)


async def test_all_strangers_share_one_allowance_and_delay_nobody_else(tmp_path: Path) -> None:
    store = BlockStore(tmp_path)
    store.put(CID, BLOCK)
    assert TRAINER_PEER.stranger_limit
    one_block_a_day = replace(TRAINER_PEER, stranger_limit=1)
    async with peer(options=one_block_a_day) as trainer, contextlib.AsyncExitStack() as stack:
        exchange = BlockExchange(trainer, store)

        async def connected_from(host: str) -> PeerNode:
            node = await stack.enter_async_context(peer())
            await trainer.connect(address_of(node))
            await trainer.request(node.peer_id, "echo/1")
            trainer.transport._connections[node.peer_id].host = host
            return node

        async def download(node: PeerNode) -> bytes:
            return bytes((await node.request(trainer.peer_id, PROTOCOL, bytes(CID), timeout=600)).payload)

        first = await connected_from("9.9.9.9")
        second = await connected_from("8.8.8.8")
        validator = await connected_from("8.8.8.9")
        neighbor = await connected_from("192.168.1.2")
        trainer.partners = frozenset({validator.peer_id})
        hidden = await stack.enter_async_context(peer())
        await hidden.connect(address_of(neighbor).circuit_to(trainer.peer_id))

        assert await download(first) == BLOCK
        waiting = [asyncio.create_task(download(node)) for node in (second, hidden)]
        stack.push_async_callback(cancel_all, waiting)
        await until(lambda: len(trainer.stranger_uploads._queue) == len(waiting))
        with pytest.raises(RemoteError, match="too many queued"):
            await download(second)

        assert await download(validator) == await download(neighbor) == BLOCK
        await exchange.uploads.acquire(BULK, 10**12)
        assert not exchange.uploads.limited
        assert not any(each.done() for each in waiting)


async def test_large_dht_records_do_not_multiply_what_a_subnet_gets(monkeypatch: pytest.MonkeyPatch) -> None:
    storage = records.RecordStore()
    for _ in range(2):
        record = records.make_record(Identity.generate(), "bait", bytes(2900), sequence=1, expires=3600)
        storage.put(record.location, record, 0, "")
    dht = DhtProtocol(Identity.generate(), storage, lambda: 0)
    request = messages.encode(
        messages.FindRequest(bytes(8), messages.CLIENT_ID, record.location, True, "", prove=False)
    )
    seconds = 60
    sent = 0
    with monkeypatch.context() as patch:
        for tick in range(100 * seconds):
            patch.setattr(asyncio.get_running_loop(), "time", lambda now=tick / 100: now)
            with contextlib.suppress(InvalidDatagramError):
                sent += len(dht.answer(request, "subnet"))
    assert 50_000 < sent / seconds < 110_000


@pytest.mark.parametrize("count", [MAX_OBSERVERS, CONCURRENT_PROBES])
async def test_a_node_looks_past_trainers_for_a_relay(count: int) -> None:
    async with peer() as validator, peer() as home, contextlib.AsyncExitStack() as stack:
        trainers = [await stack.enter_async_context(peer(options=TRAINER_PEER)) for _ in range(count)]
        await home.reachability.observe([address_of(node) for node in (*trainers, validator)])
        advertised = addresses([address_of(home)], home.reachability.reports)
        assert [each.relay for each in advertised if each.relay] == [validator.peer_id]


async def test_a_validator_gets_a_block_from_another_without_waiting_for_strangers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    full, empty = BlockStore(tmp_path / "member"), BlockStore(tmp_path / "juror")
    full.put(CID, BLOCK)
    async with peer() as member, peer() as juror:
        BlockExchange(member, full)
        await juror.connect(address_of(member))
        juror.partners = frozenset({member.peer_id, juror.peer_id})
        monkeypatch.setattr("hydra_node.p2p.exchange.blocks.LOOKUP_SECONDS", 3600)
        monkeypatch.setattr(juror.dht, "find", lambda *_: asyncio.Event().wait())
        await BlockExchange(juror, empty).fetch(CID)
    assert empty.get(CID) == BLOCK
