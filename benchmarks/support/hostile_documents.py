"""The cases of `benchmarks.decoding` for documents that another party names by their hash.

An attacker's peer holds each document, and a victim's peer fetches and reads it as a node does. Both run in this
process, so the CPU time includes the attacker's. The size of an input is that of its distinct blocks, except
where the name of a case says otherwise:

- Content that expands, such as a file that repeats one block, counts with its expanded size, to which limits apply.
- Storing a block takes milliseconds, however small the block is. `DagBudget` allows 5,000 tiny blocks in a DAG.
- Checking a value of a campaign's item takes up to 20 microseconds, however small the value is. Outside a sandbox, only
  a sponsor or a user who downloads that campaign's dataset checks all values.
"""

import asyncio
import contextlib
import hashlib
import itertools
import json
import string
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import numpy as np

from benchmarks.support.decoding_cost import Case, Meter
from hydra_node.chain.bindings.structs import CampaignTerms, JobTerms, Result
from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.compute.spec import TrainingSpec, parse_published
from hydra_node.datasets import cells, items, parquet
from hydra_node.datasets.campaign_manifest import load_reference
from hydra_node.datasets.columns import Column, to_node
from hydra_node.errors import HydraError
from hydra_node.gateway.data import previews, uploads
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.p2p.host import Host
from hydra_node.protocol import settlements
from hydra_node.protocol.campaigns.documents import download_policy, download_scores
from hydra_node.protocol.campaigns.policy import CampaignPolicy, PostedPrompts
from hydra_node.protocol.campaigns.prompts import download_prompts
from hydra_node.protocol.campaigns.row_view import RowView
from hydra_node.protocol.jobs import segments
from hydra_node.protocol.jobs.job_files import pin_inputs
from hydra_validator.committee.downloads import read_file
from hydra_validator.scoring import report

_DIRECTORY = b"\x08\x01"  # the UnixFS message of a directory
_NAMES = ["".join(letters) for letters in itertools.product(string.ascii_letters, repeat=3)][:100_000]
_NUMBER = Column("x", "number")
_CHAT = Column("chat", "messages", "prompt", shape=(2_000_000,))
_TOOLS = Column("tools", "text", "tools", shape=(2_000_000,))
_LABEL = Column("y", "category", "label", names=tuple(_NAMES))


@dataclass
class _Attack:
    """Two connected peers. The attacker stores blocks without any check, and `sent` sums their sizes."""

    meter: Meter
    attacker: Host
    victim: Host
    _blocks: dict[Cid, bytes] = field(default_factory=dict)

    def put(self, codec: Multicodec, data: bytes) -> Cid:
        cid = Cid.of(codec, data)
        self._blocks[cid] = data
        return cid

    def node(self, node: Any) -> Cid:
        return self.put(Multicodec.DAG_CBOR, dag.encode(node))

    def file(self, data: bytes) -> Cid:
        writer = unixfs.FileWriter(self._blocks.__setitem__)
        writer.write(data)
        return writer.finish().cid

    def directory(self, children: Sequence[Cid], size: int = 1) -> Cid:
        links = [unixfs.Link(child, "", size) for child in children]
        return self.put(Multicodec.DAG_PB, unixfs.encode_dag_pb(links, _DIRECTORY))

    def repeating_file(self, leaf: bytes, count: int) -> Cid:
        """Return a file of one node, which links `count` times to the same leaf."""
        link = unixfs.Link(self.put(Multicodec.RAW, leaf), "", len(leaf))
        sizes = (b"\x20" + _varint(len(leaf))) * count
        message = b"\x08\x02\x18" + _varint(len(leaf) * count) + sizes
        return self.put(Multicodec.DAG_PB, unixfs.encode_dag_pb([link] * count, message))

    def job(self, dataset: Cid, program: Cid | None = None) -> Callable[[], Awaitable[None]]:
        """Return the call with which validators and trainers fetch a job that has these inputs."""
        program = program or self.directory([self.put(Multicodec.RAW, b"p")])
        spec = _spec(dataset=str(dataset), program=str(program))
        return self.in_thread(pin_inputs, spec, "inputs/1")

    def dataset(self, *partitions: Cid) -> Cid:
        """Return a dataset's manifest that declares a terabyte, so that no limit on bytes stops its download."""
        listed = [{"shards": each, "rows": 1, "nbytes": 10**12} for each in partitions]
        return self.node(
            {"format": "hydra-parquet-1", "columns": to_node([_NUMBER]), "license": "", "partitions": listed}
        )

    def in_thread(self, read: Callable[..., Any], *args: Any) -> Callable[[], Awaitable[Any]]:
        return partial(asyncio.to_thread, read, self.victim.ipfs, *args)

    async def send(self, read: Callable[[], Awaitable[object]], refusal: str = "", size: int = 0) -> None:
        """Measure `read` on the blocks that were put since the last call. It must raise if there is a `refusal`."""
        blocks, self._blocks = self._blocks, {}
        await asyncio.to_thread(self.attacker.store.put_all, blocks)
        outcome = ""
        async with self.meter.measure(size or sum(map(len, blocks.values()))):
            try:
                await read()
            except HydraError as error:
                outcome = str(error)
        assert refusal in outcome if refusal else not outcome, outcome or "the input was accepted"


@contextlib.asynccontextmanager
async def _attack(meter: Meter, folder: Path) -> AsyncIterator[_Attack]:
    async with (
        Host.start(folder / "attacker") as attacker,
        Host.start(folder / "victim", bootstrap=[str(attacker.address)]) as victim,
    ):
        attack = _Attack(meter, attacker, victim)
        first = await asyncio.to_thread(attacker.ipfs.add, b"opens the connections")
        await asyncio.to_thread(victim.ipfs.cat, first)
        yield attack


CASES: dict[str, Case] = {}


def _case(name: str) -> Callable[[Callable[[_Attack], Awaitable[None]]], None]:
    def register(script: Callable[[_Attack], Awaitable[None]]) -> None:
        async def run(meter: Meter, folder: Path) -> None:
            async with _attack(meter, folder) as attack:
                await script(attack)

        CASES[name] = run

    return register


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([128 + number % 128]) + _varint(number // 128)


def _spec(**fields: Any) -> TrainingSpec:
    fixed = {"parameters": 1, "global_batch": 1, "steps": 1, "seed": 1, "audit_rate": 1.0, "first_gradient": "0" * 64}
    return TrainingSpec.from_dict(fixed | {"optimizer": {"name": "sgd", "lr": 1.0}} | fields)


def _policy(*columns: Column, **fields: Any) -> CampaignPolicy:
    fixed = {"title": "t", "reference": "", "license": "l", "consent": "c", "max_items": 100, "price_wei": 1}
    return CampaignPolicy.from_dict(fixed | {"columns": columns} | fields)


# Blocks and links


@_case("dag-cbor: the smallest values of each type")
async def _dense_values(attack: _Attack) -> None:
    units: list[list[Any]] = [
        [0],
        [24],
        ["a"],
        [b"a"],
        [[], "a", "b", 0],
        [[0], "a", "b"],
        [{"": 0, "a": 0}, "a", 0, 0, 0, 0],
    ]
    units += [[dict.fromkeys(string.printable, 0)], [Cid.of(Multicodec.RAW, b"")]]
    for unit in units:
        count = min(900_000 // len(dag.encode(unit)), 45_000 if len(unit) > 1 else 900_000)
        await attack.send(partial(asyncio.to_thread, attack.victim.ipfs.get_node, attack.node(unit * count)))
    for value, refusal in (([], "too many"), (0, "too many")):
        cid = attack.node([[value] * 1000] * 2000)
        await attack.send(partial(asyncio.to_thread, attack.victim.ipfs.get_node, cid), refusal)


@_case("job: lists of links, named as raw and as dag-cbor")
async def _lists_of_links(attack: _Attack) -> None:
    lists = [attack.node([attack.put(Multicodec.RAW, b"%d" % number)] * 51_000) for number in range(4)]
    as_bytes = attack.directory([Cid(Multicodec.RAW, each.digest) for each in lists])
    program = attack.directory([attack.directory(lists)])
    await attack.send(attack.job(attack.dataset(as_bytes)))
    await attack.send(attack.job(attack.dataset(as_bytes), program), "links to a dag-cbor node", size=4 * 2_091_003)
    await attack.send(attack.job(attack.node([lists[0]] * 51_000)), "not a dataset")


@_case("job: manifests full of numbers, names and links")
async def _dense_manifests(attack: _Attack) -> None:
    payload = attack.file(items.pack([b"item"]))
    entry = {"payload": payload, "contributor": "0x" + "11" * 20, "accepted": list(range(256)), "scores": [0] * 256}
    manifest = {"format": "hydra-dataset-2", "columns": to_node([_NUMBER]), "license": "", "rule": "", "entries": []}
    for full in (
        {"entries": [entry | {"submission": number} for number in range(1900)]},
        {"wanted": [""] * 990_000},
        {"groups": [[0, 0, 0, 24]] * 140_000},
        {"columns": to_node([_NUMBER, _LABEL])},
        {"columns": to_node([Column(name, "number") for name in _NAMES[:10_000]]), "license": "l" * 200_000},
    ):
        await attack.send(attack.job(attack.node(manifest | full)))
    await attack.send(attack.job(attack.dataset(*[attack.directory([payload])] * 26_000)))


@_case("job: directories full of links")
async def _directories_of_links(attack: _Attack) -> None:
    def full(numbers: range) -> list[Cid]:
        return [attack.directory([attack.put(Multicodec.RAW, b"%d" % each)] * unixfs.MAX_LINKS) for each in numbers]

    await attack.send(attack.job(attack.dataset(attack.directory(full(range(16))))))
    # Many partitions lead through the same blocks.
    shared = attack.directory(full(range(16, 24)))
    await attack.send(attack.job(attack.dataset(*(attack.directory([shared], size) for size in range(100)))))
    # The room that a DAG has for a campaign's 15,000 submissions also holds about 75 such directories.
    await attack.send(attack.job(attack.dataset(attack.directory(full(range(24, 120))))), "too many blocks or links")


@_case("job: tiny blocks, each counted as 8 KiB")
async def _tiny_blocks(attack: _Attack) -> None:
    # A DAG has room for about 16,000 tiny blocks.
    for numbers, refusal in ((range(2000), ""), (range(2000, 22_000), "too many blocks or links")):
        leaves = [attack.put(Multicodec.RAW, b"%d" % number) for number in numbers]
        folders = [attack.directory(leaves[start : start + 4000]) for start in range(0, len(leaves), 4000)]
        await attack.send(attack.job(attack.dataset(attack.directory(folders))), refusal, size=8192 * len(leaves))


@_case("store: garbage collection over pinned links")
async def _garbage_collection(attack: _Attack) -> None:
    folders = [attack.directory([attack.put(Multicodec.RAW, b"%d" % each)] * unixfs.MAX_LINKS) for each in range(16)]
    await attack.send(attack.job(attack.dataset(attack.directory(folders))))
    store = attack.victim.store
    for walk in (store.gc, store.incomplete_pins):
        await attack.send(partial(asyncio.to_thread, walk), size=store.used_bytes())


@_case("file: nodes with a million fields, and tiny chunks")
async def _malformed_files(attack: _Attack) -> None:
    for number, read in enumerate(_file_readers(attack)):
        count = 1_000_000 + number
        for links in (count, count // 4):
            await attack.send(partial(read, attack.put(Multicodec.DAG_PB, b"\x12\0" * links)), "links")
        sizes = b"\x08\x02\x22" + _varint(2 * count) + b"\x01" * (2 * count)
        await attack.send(partial(read, attack.put(Multicodec.DAG_PB, unixfs.encode_dag_pb([], sizes))), "block sizes")
        await attack.send(partial(read, attack.repeating_file(bytes(64 + number), unixfs.MAX_LINKS)), "tiny blocks")


@_case("file: one block repeated, by its expanded size")
async def _repeated_blocks(attack: _Attack) -> None:
    for number, read in enumerate(_file_readers(attack)):
        cid = attack.repeating_file(bytes(2**15 + number), 500)
        await attack.send(partial(read, cid), size=500 * 2**15)


def _file_readers(attack: _Attack) -> list[Callable[[Cid], Awaitable[bytes]]]:
    """Return the way in which any node reads a file, and the one in which a validator reads an input of a vote."""
    return [
        lambda cid: asyncio.to_thread(attack.victim.ipfs.cat, cid),
        lambda cid: read_file(attack.victim, cid, 2**28, 30, []),
    ]


# Jobs


@_case("spec")
async def _specs(attack: _Attack) -> None:
    terms = [{"license": ""}] * 100
    document = _spec(dataset="d", program="p", provenance={"data_terms": terms}).canonical_bytes()
    parse = partial(parse_published, document, hashlib.sha256(document).digest())
    await attack.send(partial(asyncio.to_thread, lambda: [parse() for _ in range(100)]), size=100 * len(document))


@_case("settlement: rewards and their Merkle tree")
async def _settlements(attack: _Attack) -> None:
    tree = RewardTree(1, [Reward(f"0x{number:040x}", 1, bytes(32)) for number in range(19_000)])
    for document, refusal in (
        ({"leaves": tree.leaves()}, ""),
        ({"leaves": [], "trainers": [{"account": "abc"}] * 70_000}, "has root"),
    ):
        result = Result(tree.root, tree.total, True, [], str(attack.node(document)))
        await attack.send(attack.in_thread(settlements.fetch, 1, result), refusal)


@_case("segment of signed steps")
async def _segments(attack: _Attack) -> None:
    record: dict[str, Any] = dict.fromkeys(("height", "view", "attempt", "step", "size"), 0) | {"type": "step"}
    record |= dict.fromkeys(("swarm", "state_digest", "previous_digest"), b"") | {"ranges": {}, "rejected": {}}
    lists = ("members", "incarnations", "contributors", "samples", "clip_factors", "owners", "contribution_digests")
    record |= dict.fromkeys((*lists, "contribution_signatures"), ())
    step = msgspec.convert({"record": record, "chunks": [b"a"] * 80_000}, segments.SignedStep)
    for steps, refusal in (([step] * 40, ""), ([msgspec.structs.replace(step, chunks=step.chunks * 40)], "too large")):
        data = segments.encode_segment(steps)
        await attack.send(partial(asyncio.to_thread, segments.decode_segment, data, 40), refusal, size=len(data))


@_case("checkpoint: safetensors header")
async def _checkpoints(attack: _Attack) -> None:
    program = cast(Any, SimpleNamespace(shapes=lambda: dict.fromkeys(_NAMES[:1000], (1,))))
    empty = {"dtype": "U8", "shape": [0], "data_offsets": [0, 0]}
    for header, refusal in (
        (dict.fromkeys(_NAMES[:8000], empty), "does not match"),
        (dict.fromkeys(_NAMES, empty), "header has"),
        ({"w": empty | {"shape": [99] * 100_000}}, "length <= 64"),
    ):
        text = json.dumps(header, separators=(",", ":")).encode()
        data = len(text).to_bytes(8, "little") + text
        await attack.send(partial(asyncio.to_thread, read_checkpoint, program, data), refusal, size=len(data))


@_case("Parquet shard: the most columns")
async def _shards(attack: _Attack) -> None:
    wide = [Column(name, "number") for name in _NAMES[:10_000]]
    data = parquet.encode(parquet.table_of_cells(wide, [[0.0] * len(wide)]))
    await attack.send(partial(asyncio.to_thread, parquet.ParquetShard, wide, data, 1), size=len(data))


# Campaigns


@_case("policy")
async def _policies(attack: _Attack) -> None:
    wants = [{"conditions": [{"subject": "y", "comparison": "=", "value": _NAMES[-1]}] * 8}] * 32
    terms = CampaignTerms(1, 100, 1, 0, 100, 0, False)
    for policy in (
        _policy(_NUMBER, _LABEL, wants=wants),
        _policy(*(Column(name, "number") for name in _NAMES[:10_000])),
        _policy(_NUMBER, reference_counts=[0] * 100_000),
        _policy(_NUMBER, reference_lineage={"spans": [{"rows": 0, "origin": None}] * 40_000}),
    ):
        job = JobTerms(policy.digest(), str(attack.file(policy.canonical_bytes())), 1, 1, 1, 1)
        await attack.send(attack.in_thread(download_policy, terms, job))


@_case("prompts")
async def _prompts(attack: _Attack) -> None:
    answer = Column("answer", "text", "completion", shape=(9,))
    conversation = [{"role": "user", "content": ""}] * (cells.MAX_JSON_VALUES // 3)
    for column, values in (
        (Column("x", "text", "prompt", shape=(3,)), _NAMES),
        (Column("x", "messages", "prompt", shape=(2_000_000,)), [conversation[skipped:] for skipped in range(4)]),
    ):
        cid = attack.file(items.pack([items.encode([column], {"x": value}) for value in values]))
        policy = _policy(column, answer, prompts=PostedPrompts(columns=("x",), cid=str(cid), count=len(values)))
        await attack.send(attack.in_thread(download_prompts, policy))


@_case("reference: examples for the page")
async def _examples(attack: _Attack) -> None:
    for columns, packed, _ in _dense_payloads():
        await attack.send(attack.in_thread(previews.read_examples, str(attack.file(packed)), RowView(columns)))
    crowded = str(attack.file(_crowded_payload()))
    await attack.send(attack.in_thread(previews.read_examples, crowded, RowView((_NUMBER, _CHAT))), "commas")


@_case("dataset: items of a campaign, each value counted as at least 32 bytes")
async def _items(attack: _Attack) -> None:
    for columns, packed, values in _dense_payloads():
        read = attack.in_thread(load_reference, columns, attack.file(packed))
        await attack.send(read, size=max(len(packed), 32 * values))
    await attack.send(attack.in_thread(load_reference, (_NUMBER, _CHAT), attack.file(_crowded_payload())), "commas")


@_case("page: rows of an upload, each value counted as at least 32 bytes")
async def _uploads(attack: _Attack) -> None:
    for columns, values in (
        ([Column("x", "text", shape=(1,)), _LABEL], {"x": "", "y": _NAMES[-1]}),
        ([_NUMBER, Column("group", "category", "unused", tuple(_NAMES), (9,))], {"group": "other"}),
        ([Column(name, "number") for name in _NAMES[:100]], {}),
    ):
        policy = _policy(*columns, max_items=4096)
        row = items.encode(columns, values)
        body = bytearray((uploads.HEADER.pack(0, len(row)) + row) * uploads.max_items(policy))
        size = max(len(body), 32 * len(columns) * uploads.max_items(policy))
        await attack.send(partial(asyncio.to_thread, uploads.parse, policy, body), size=size)


def _crowded_payload() -> bytes:
    """Return a payload for `_NUMBER` and `_CHAT` with as many messages as fit, which are too many to be parsed."""
    return items.pack([items.join([None, b"[" + b",".join([b"{}"] * 600_000) + b"]"])])


def _dense_payloads() -> Iterator[tuple[tuple[Column, ...], bytes, int]]:
    """Yield columns, a payload with the smallest or slowest values that they allow, and the number of those values."""
    tables: list[tuple[list[Column], list[items.Cells]]] = [
        ([Column("x", "text", shape=(1,)), _LABEL], [{"x": "", "y": name} for name in _NAMES]),
        ([Column("x", "category", shape=(9,))], [{"x": name} for name in _NAMES]),
        ([Column("x", "category", shape=(2_000_000,))], [{"x": "\u0316" * 900_000}]),
        ([Column("x", "array", shape=(1,), dtype="float32")], [{"x": np.zeros(1, np.float32)}] * 50_000),
        ([_NUMBER, _CHAT], [{"chat": [{"role": "user", "content": ""}] * (cells.MAX_JSON_VALUES // 3)}] * 4),
        ([_NUMBER, _TOOLS], [{"tools": "[" + ",".join(["{}"] * (cells.MAX_JSON_VALUES // 2)) + "]"}] * 24),
        ([_NUMBER, _TOOLS], [{"tools": json.dumps([dict.fromkeys(_NAMES[: cells.MAX_JSON_VALUES - 2], 0)])}] * 3),
        ([Column(name, "number") for name in _NAMES[:10_000]], [{}] * 30),
    ]
    for columns, rows in tables:
        yield tuple(columns), items.pack([items.encode(columns, row) for row in rows]), len(columns) * len(rows)


@_case("scoring report")
async def _reports(attack: _Attack) -> None:
    entry = {"fault": "", "amount": "0", "cid": "", "extra": 0, "invitation": None}
    entry |= dict.fromkeys(("items_root", "matrix"), bytes(32))
    header: dict[str, Any] = {"version": 1, "kind": "quality", "seed": bytes(32), "reasons": ["", "", ""], "leaves": []}
    header |= dict.fromkeys(("chain", "job", "round"), 1) | dict.fromkeys(("rule", "challenger", "reference"), "")
    header |= {"budget": "0", "price": "1", "total": "0"}

    def submissions(count: int, size: int) -> list[dict[str, Any]]:
        rejected = entry | {"buckets": bytes(size), "reasons": b"\x02" * size}
        return [rejected | {"id": number, "contributor": f"0x{number:040x}"} for number in range(count)]

    def verify(cid: Cid) -> None:
        report.verify(attack.victim.ipfs.get_node(cid), bytes(32), 0)

    for full in (
        {"submissions": submissions(4096, 0)},
        {"submissions": submissions(10, 100_000)},
        {"submissions": [], "groups": [[0, 0, 0, 24]] * 100_000},
    ):
        await attack.send(attack.in_thread(download_scores, str(attack.node(header | full))))
        await attack.send(partial(asyncio.to_thread, verify, attack.node(header | full | {"round": 2})))
