"""Any payload gets a score or a fault that other validators can reproduce, and none delays another."""

import asyncio
import gzip
import io
import tarfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import numpy as np
import pytest
from msgspec.structs import replace

from hydra_node.datasets import items, merkle
from hydra_node.ipfs.errors import ContentNotFoundError, MalformedNodeError, StorageError
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.host import Host
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.campaigns.scores import InvalidScoresError, Scores
from hydra_node.system.sandbox.confinement import EMPTY_GRANT
from hydra_validator.campaign import sandboxed
from hydra_validator.campaign.payloads import Payloads, Reveal
from hydra_validator.committee.downloads import read_file
from hydra_validator.committee.scheduler import SandboxScheduler
from hydra_validator.scoring import report
from hydra_validator.scoring.results import RevealedSubmission
from hydra_validator.scoring.score import score_campaign
from tests.support.ipfs.files import import_file
from tests.support.items import raw_item
from tests.support.validator.digits_campaign import VIEW, cast

CAMPAIGN = cast(1)
GOOD = CAMPAIGN.submissions[0].items[:30]
POLICY = CampaignPolicy(
    price_wei=10**22,
    title="digits",
    columns=VIEW.columns,
    reference="bafy",
    license="CC0-1.0",
    consent="I agree.",
    max_items=500,
)


def revealed(found: tuple[items.Item, ...], count: int | None = None) -> Reveal:
    return Reveal(1, "", merkle.root([items.item_hash(item) for item in found]), count or len(found), "no CID")


def payloads(host: Any, stall_seconds: float = 30) -> Payloads:
    scoring: Any = SimpleNamespace(job_id=1, policy=POLICY, scheduler=SandboxScheduler(), grant=EMPTY_GRANT)
    return Payloads(host, scoring, stall_seconds)


async def fetched(payload: bytes | None, reveal: Reveal) -> tuple[tuple[items.Item, ...], str]:
    blocks: dict[Any, bytes] = {}
    if payload is not None:
        reveal = replace(reveal, cid=str(import_file(io.BytesIO(payload), blocks.__setitem__)))
    store = SimpleNamespace(has=blocks.__contains__, get=blocks.get)
    found = await payloads(SimpleNamespace(store=store, fetch=pytest.fail)).load(reveal)
    return sandboxed._load(SimpleNamespace(cat=lambda *_: payload), VIEW, found).items, found.fault


def archive(kind: str) -> bytes:
    """An archive that would write outside its folder if anybody unpacked it."""
    file = io.BytesIO()
    if kind == "zip":
        with zipfile.ZipFile(file, "w") as packed:
            packed.writestr("../../outside.npy", b"x")
    else:
        with tarfile.open(fileobj=file, mode="w") as tar:
            link = tarfile.TarInfo("data")
            link.type, link.linkname = tarfile.SYMTYPE, "/etc/passwd"
            tar.addfile(link)
    return file.getvalue()


PACKED = items.pack(GOOD)
NODE: Any = dag.decode(PACKED)


@pytest.mark.parametrize(
    ("payload", "reason"),
    [
        (None, "payload-malformed"),
        (b"", "payload-malformed"),
        (PACKED[:-7], "payload-malformed"),
        (b"\xff" * 500, "payload-malformed"),
        (b"\x81" * 50_000, "payload-malformed"),
        (b"\x9b" + b"\xff" * 8, "payload-malformed"),
        (gzip.compress(bytes(10_000_000)), "payload-malformed"),
        (archive("zip"), "payload-malformed"),
        (archive("tar"), "payload-malformed"),
        (dag.encode({**NODE, "items": []}), "payload-malformed"),
        (dag.encode({**NODE, "items": [["text", 1]]}), "payload-malformed"),
        (dag.encode({**NODE, "items": [[bytes(64), True]]}), "payload-malformed"),
        (items.pack(GOOD * 2), "payload-malformed"),
        (bytes(10_000_000), "payload-too-large"),
        (items.pack(GOOD[:10]), "item-count-differs"),
        (items.pack(GOOD[::-1]), "items-root-differs"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
async def test_a_payload_that_is_not_what_was_promised(payload: bytes | None, reason: str) -> None:
    found, fault = await fetched(payload, revealed(GOOD))
    assert (found, fault) == ((), reason)
    entry = RevealedSubmission(1, "0x" + "11" * 20, found, fault)
    scored = score_campaign(CAMPAIGN.reference, [entry], VIEW, seed=1)
    assert (scored.submissions[0].score, scored.submissions[0].fault) == (0, reason)
    about = report.ReportHeader(
        chain_id=1, job_id=1, round_id=1, budget=10**21, seed=bytes(32), reference="bafy", price=10**21
    )
    assert report.build(about, {1: report.PayloadRef(bytes(32), r"\xff" * 96)}, scored)[1].total == 0


@pytest.mark.parametrize(
    ("event", "reason"),
    [
        (revealed(GOOD, count=10**9), "too-many-items"),
        (replace(revealed(GOOD), cid=str(Cid.of(Multicodec.DAG_CBOR, b""))), "payload-malformed"),
    ],
)
async def test_what_is_refused_before_it_is_fetched(event: Any, reason: str) -> None:
    assert await fetched(None, event) == ((), reason)


async def test_odd_items_cost_the_others_nothing() -> None:
    odd = (raw_item(b"", 3), raw_item(bytes(64), -1), raw_item(bytes(64), 2**62), raw_item(bytes(9999), 0))
    payload = dag.encode({**NODE, "items": [*GOOD, *odd]})
    found, fault = await fetched(payload, revealed((*GOOD, *odd)))
    assert fault == "" and len(found) == 34
    scored = score_campaign(CAMPAIGN.reference, [RevealedSubmission(1, "0x1", found)], VIEW, seed=1).submissions[0]
    assert scored.reasons[-4:] == ("malformed", "malformed", "malformed", "malformed")
    assert np.mean(scored.accepted[:30]) >= 0.8


async def test_local_errors_propagate_and_a_fault_survives_garbage_collection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        Host.start(tmp_path / "a") as source,
        Host.start(tmp_path / "b", bootstrap=[str(source.address)]) as host,
    ):
        with monkeypatch.context() as patch:
            patch.setattr(unixfs, "CHUNK_BYTES", 100)
            tiny_blocks = replace(revealed(GOOD), cid=str(cid := import_file(io.BytesIO(PACKED), source.store.put)))
        source.store.pin(cid)
        host.store.read_quota = lambda: 1
        with pytest.raises(StorageError, match=r"bytes would exceed the|the disk has no"):
            await payloads(host).fetch([tiny_blocks])
        host.store.read_quota = lambda: None
        await payloads(host).fetch([tiny_blocks])
        host.store.gc()
        source.store.discard(cid)
        assert (await payloads(source, 1).load(tiny_blocks)).fault == "payload-too-large"


@pytest.mark.slow
async def test_dead_cids_delay_an_honest_one_by_their_start_intervals(tmp_path: Path) -> None:
    async with (
        Host.start(tmp_path / "a") as source,
        Host.start(tmp_path / "b", bootstrap=[str(source.address)]) as host,
    ):
        cids = [
            *(unixfs.cid_of(b"%d" % index) for index in range(200)),
            await asyncio.to_thread(source.ipfs.add, PACKED),
        ]
        reveals, found = [replace(revealed(GOOD), cid=str(cid)) for cid in cids], payloads(host, 15)
        await asyncio.wait_for(found.fetch(reveals), 90)
    assert set(found.held) == {reveals[-1]}


async def test_a_payload_that_its_payer_never_proves_to_have_gets_only_one_sandbox(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sandbox = AsyncMock(side_effect=lambda _subject, call, *_: call())
    monkeypatch.setattr(SandboxScheduler, "run", sandbox)
    async with Host.start(tmp_path) as host:
        reveal = replace(revealed(GOOD), cid=str(await asyncio.to_thread(host.ipfs.add, PACKED)))
        found = payloads(host)
        with monkeypatch.context() as patch:
            patch.setattr(host.exchange, "require_possession", AsyncMock(side_effect=ContentNotFoundError("no proof")))
            for _ in range(3):
                await found.fetch([reveal])
        assert (found.held, found.withheld) == ({}, {reveal})
        await found.fetch([reveal])
    assert (set(found.held), sandbox.call_count) == ({reveal}, 1)


async def test_invalid_payloads_cannot_deadlock_the_threads_of_a_node(tmp_path: Path) -> None:
    """Each is recorded by a blocking call to the node's own store, which must not need the same threads."""
    async with Host.start(tmp_path / "source") as source:
        junk = [await asyncio.to_thread(source.ipfs.add, b"junk %d" % number) for number in range(4)]
        async with Host.start(tmp_path / "validator", bootstrap=[str(source.address)]) as host, asyncio.timeout(30):
            asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(1))
            found, reveals = payloads(host), [replace(revealed(GOOD), cid=str(cid)) for cid in junk]
            await found.fetch(reveals)
            assert set(found.held) == set(reveals)
            remote = await asyncio.to_thread(source.ipfs.add, bytes(3 * unixfs.CHUNK_BYTES + 1))
            await asyncio.to_thread(host.ipfs.pin, remote)


@pytest.mark.parametrize("field", ["submissions", "groups", "leaves", "reasons"])
def test_a_malformed_report_yields_one_short_error(field: str) -> None:
    for model in (report.ScoringReport, Scores):
        with pytest.raises(InvalidScoresError) as caught:
            model.read({field: [{}] * 1000})
        assert len(str(caught.value)) < 200


def file_node(store: Any, children: list[Cid], padding: int = 0) -> Cid:
    """Store a file node that declares one byte for each child."""
    data = unixfs._UnixFs(Type=2, filesize=len(children), blocksizes=[1] * len(children)).SerializeToString()
    block = unixfs.encode_dag_pb([unixfs.Link(child, "x" * padding, 1) for child in children], data)
    store.put(cid := Cid.of(Multicodec.DAG_PB, block), block)
    return cid


async def test_a_dead_block_beyond_a_fault_does_not_slow_its_relay(tmp_path: Path) -> None:
    async with Host.start(tmp_path / "a") as source:
        leaves = [await asyncio.to_thread(source.ipfs.add, data) for data in (b"a", b"wrong size")]
        root = file_node(source.store, [*(file_node(source.store, [leaf]) for leaf in leaves), unixfs.cid_of(b"dead")])
        await source.exchange.provide(root)
        async with Host.start(tmp_path / "b", bootstrap=[str(source.address)]) as host, asyncio.timeout(60):
            with pytest.raises(MalformedNodeError):
                await read_file(host, root, 10**7, 3600, [])


async def test_a_file_cannot_be_padded_beyond_its_size_limit(tmp_path: Path) -> None:
    async with Host.start(tmp_path) as host:
        leaf = await asyncio.to_thread(host.ipfs.add, b"a")
        root = file_node(host.store, [file_node(host.store, [leaf], 50_000 + number) for number in range(10)])
        with pytest.raises(MalformedNodeError, match="times its size"):
            await asyncio.to_thread(host.ipfs.cat, root, 100)
