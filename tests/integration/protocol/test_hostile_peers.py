"""Peers without stake can neither copy a submission before its commitment nor keep validators from fetching it."""

import ast
import asyncio
import contextlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import hydra_node
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, MalformedNodeError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.address import is_unicast_ip
from hydra_node.p2p.dht import records
from hydra_node.p2p.errors import InvalidDhtRecordError
from hydra_node.p2p.exchange.blocks import PROTOCOL, BlockExchange
from hydra_node.p2p.identity import PeerId
from hydra_node.p2p.transport.frames import Message
from hydra_node.p2p.transport.peerstore import parse_addresses
from tests.support.p2p.peers import address_of, peer, until

DATA = b"a submission"
CID = Cid.of(Multicodec.RAW, DATA)
NESTED = b"\x91" * 50_000 + b"\0"


@pytest.fixture(autouse=True)
def default_recursion_limit() -> Iterator[None]:
    """Other tests import py-evm, which raises the limit."""
    before = sys.getrecursionlimit()
    sys.setrecursionlimit(1000)
    yield
    sys.setrecursionlimit(before)


@pytest.mark.slow
def test_nodes_keep_a_recursion_limit_that_protects_the_c_stack() -> None:
    """A program's own import of web3 raises the limit, until the node loads what it signs with."""
    program = """
import sys, pytest, web3, hydra_node.cli.main, hydra_validator.validator
from hydra_node.p2p.dht import records
with pytest.raises(records.InvalidDhtRecordError):
    records.decode(b"\\x97" + records.encode(records.Record("key", b"", "", 0, 0, bytes(64)))[1:] + b"\\x91" * 10**6)
import hydra_node.chain.wallet.signatures
assert sys.getrecursionlimit() <= 3000
"""
    subprocess.run([sys.executable, "-c", program], check=True)


"""MessagePack arrays, which a decoder skips recursively in an unknown field."""


async def test_a_nested_response_is_the_fault_of_its_sender(tmp_path: Path) -> None:
    async def respond(_peer: PeerId, _message: Message) -> Message:
        return Message(b"\x92\x90" + NESTED)

    async with peer() as attacker, peer(attacker) as validator:
        attacker.handle(PROTOCOL, respond)
        validator.add_addresses([address_of(attacker)])
        exchange = BlockExchange(validator, BlockStore(tmp_path))
        assert not await exchange._fetch_from([attacker.peer_id], CID)
        assert attacker.peer_id in exchange.banned


def test_nested_records_are_invalid() -> None:
    with pytest.raises(InvalidDhtRecordError):
        records.decode(b"\x97" + records.encode(records.Record("key", b"", "", 0, 0, bytes(64)))[1:] + NESTED)


def test_every_handler_of_decoding_errors_covers_nesting() -> None:
    for path in Path(hydra_node.__file__).parent.rglob("*.py"):
        if "msgspec.DecodeError" in (source := path.read_text()):
            for node in ast.walk(ast.parse(source)):
                caught = getattr(node, "type", None) or getattr(node, "context_expr", None)
                if caught and "msgspec.DecodeError" in ast.unparse(caught):
                    assert "RecursionError" in ast.unparse(caught), f"{path}:{caught.lineno}"


async def test_addresses_that_make_the_resolver_raise_are_ignored() -> None:
    async with peer() as attacker:
        assert not parse_addresses([f"/ip6/2001:db8::1%a..b/tcp/9/p2p/{attacker.peer_id}"])
    assert not is_unicast_ip("2001:db8::1%a..b")


def test_a_link_cannot_hide_values_from_the_limit() -> None:
    with pytest.raises(MalformedNodeError, match="invalid link"):
        dag.decode(b"\xd8\x2a" + dag.encode([0] * 1000), 100)


async def test_an_announcement_does_not_disclose_the_cid(tmp_path: Path) -> None:
    async with peer() as attacker, peer(attacker) as contributor:
        await BlockExchange(contributor, BlockStore(tmp_path)).provide(CID)

        def overheard() -> str:
            stored = attacker.dht._storage
            return " ".join(record.key for location in stored.locations() for record in stored.get(location, 0))

        await until(lambda: "provider/" in overheard())
        assert str(CID) not in overheard() and CID.digest.hex() not in overheard()


@pytest.mark.parametrize(("silent", "alias"), [(200, False), (0, True)])
async def test_silent_providers_and_aliases_do_not_hide_a_block(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, silent: int, alias: bool
) -> None:
    async def providers(cid: Cid) -> list[Any]:
        return [*map(str, range(silent)), "honest"] if cid == CID else []

    async def request(provider: str, _cids: object) -> bytes:
        if provider == "0":
            raise UnicodeError("an unforeseen effect of its input")
        if provider != "honest":
            await asyncio.Event().wait()
        return DATA

    async with peer() as validator:
        exchange = BlockExchange(validator, store := BlockStore(tmp_path))
        monkeypatch.setattr("hydra_node.p2p.exchange.blocks.REQUEST_SECONDS", 0.1)
        monkeypatch.setattr(exchange, "providers", providers)
        monkeypatch.setattr(exchange, "request_block", request)
        dead = asyncio.create_task(exchange.fetch(Cid(Multicodec.DAG_PB, CID.digest if alias else bytes(32))))
        with contextlib.suppress(ContentNotFoundError):
            await asyncio.create_task(exchange.fetch(CID, timeout=15))
        dead.cancel()
        await asyncio.wait([dead])
    assert store.has(CID)


async def test_a_block_is_found_among_silent_connections(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def hang(_key: object) -> None:
        await asyncio.Event().wait()

    async def request(provider: str, cids: object) -> bytes:
        if provider != "150":
            await hang(cids)
        return DATA

    async with peer() as validator:
        exchange = BlockExchange(validator, store := BlockStore(tmp_path))
        monkeypatch.setattr("hydra_node.p2p.exchange.blocks.REQUEST_SECONDS", 0.1)
        monkeypatch.setattr("hydra_node.p2p.exchange.blocks.LOOKUP_SECONDS", 0.01)
        monkeypatch.setattr(type(validator), "peers", tuple(map(str, range(300))))
        monkeypatch.setattr(validator.dht, "find", hang)
        monkeypatch.setattr(exchange, "request_block", request)
        await exchange.fetch(CID, timeout=15)
    assert store.has(CID)
