"""A verdict on a file follows from its bytes, whether the store held none, some or all of its blocks before."""

import io
import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import ContentNotFoundError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol.jobs.job_files import pin
from hydra_node.protocol.jobs.segments import store_evidence
from hydra_validator.committee.downloads import read_file
from tests.support.ipfs.files import import_with_wrapped_leaves
from tests.support.ipfs.server import serving

LIMIT = 2 * unixfs.CHUNK_BYTES
WITHHELD = unixfs.cid_of(b"?")
WARMTH = pytest.mark.parametrize("held", [slice(0), slice(1, None), slice(None)], ids=["cold", "partial", "warm"])


class Author:
    """The blocks that a stranger serves to `store`."""

    def __init__(self, store: BlockStore) -> None:
        self.store = store
        self.blocks: dict[Cid, bytes] = {}

    def block(self, data: bytes, codec: Multicodec = Multicodec.RAW) -> Cid:
        cid = Cid.of(codec, data)
        self.blocks[cid] = data
        return cid

    def file(self, data: bytes) -> Cid:
        return unixfs.import_stream(io.BytesIO(data), self.blocks.__setitem__).cid

    def node(self, *children: Cid, size: int = 1, padding: int = 0) -> Cid:
        """Return a file that declares `size` bytes for each child."""
        sizes = [size] * len(children)
        data = unixfs._UnixFs(Type=2, filesize=sum(sizes), blocksizes=sizes).SerializeToString()
        links = [unixfs.Link(child, "x" * padding, size) for child in children]
        return self.block(unixfs.encode_dag_pb(links, data), Multicodec.DAG_PB)

    def warm(self, held: slice) -> None:
        self.store.put_all(dict(list(self.blocks.items())[held]))

    async def fetch(self, *cids: Cid, timeout: float = 0) -> None:
        self.store.put_all({cid: self.blocks[cid] for cid in cids if cid in self.blocks})
        if self.store.missing(cids):
            raise ContentNotFoundError("a block was not found")


@pytest.fixture
def eve(tmp_path: Path) -> Author:
    return Author(BlockStore(tmp_path))


def noise(size: int) -> bytes:
    return random.Random(size).randbytes(size)


FILES: dict[str, tuple[Callable[[Author], Cid], type[HydraError] | None]] = {
    "limit - 1": (lambda eve: eve.file(noise(LIMIT - 1)), None),
    "limit": (lambda eve: eve.file(noise(LIMIT)), None),
    "limit + 1": (lambda eve: eve.file(noise(LIMIT + 1)), TooLargeError),
    "repeated blocks": (lambda eve: eve.file(bytes(LIMIT)), None),
    "repeated blocks + 1": (lambda eve: eve.file(bytes(LIMIT + 1)), TooLargeError),
    "one block": (lambda eve: eve.block(noise(LIMIT)), None),
    "one block + 1": (lambda eve: eve.block(noise(LIMIT + 1)), TooLargeError),
    "version 0": (lambda eve: import_with_wrapped_leaves(noise(LIMIT), eve.blocks.__setitem__, version=0).cid, None),
    "the most blocks": (lambda eve: eve.node(*[eve.block(b"a")] * 5), None),
    "the most blocks + 1": (lambda eve: eve.node(*[eve.block(b"a")] * 6), TooLargeError),
    "padded": (lambda eve: eve.node(eve.block(b"a"), padding=100_000), MalformedNodeError),
    "understated": (lambda eve: eve.node(eve.block(b"long")), MalformedNodeError),
    "no file": (lambda eve: eve.node(eve.block(b"\x00", Multicodec.DAG_CBOR)), MalformedNodeError),
    "oversized and withheld": (lambda eve: eve.node(WITHHELD, size=LIMIT + 1), TooLargeError),
    "a fault before a gap": (lambda eve: eve.node(eve.block(b"long"), WITHHELD), MalformedNodeError),
    "a gap before a fault": (lambda eve: eve.node(WITHHELD, eve.block(b"long")), ContentNotFoundError),
}


@WARMTH
@pytest.mark.parametrize("name", FILES)
async def test_accusations_segments_and_submissions(eve: Author, name: str, held: slice) -> None:
    build, error = FILES[name]
    root = build(eve)
    eve.warm(held)
    host: Any = SimpleNamespace(store=eve.store, fetch=eve.fetch)
    if error is None:
        assert await read_file(host, root, LIMIT, 1, [])
    else:
        with pytest.raises(error):
            await read_file(host, root, LIMIT, 1, [])


@WARMTH
@pytest.mark.parametrize("tag", ["", "inputs/1"])
@pytest.mark.parametrize("excess", [-1, 0, 1])
def test_pins_of_datasets_programs_and_documents(eve: Author, excess: int, tag: str, held: slice) -> None:
    root = eve.file(bytes(LIMIT) + b"end")
    limit = sum(map(len, eve.blocks.values())) - excess
    eve.warm(held)
    with serving(eve.store, eve.fetch) as server, IpfsClient(server.api) as ipfs:
        if excess > 0:
            with pytest.raises(TooLargeError):
                pin(ipfs, root, limit, tag, "dataset")
        else:
            pin(ipfs, root, limit, tag, "dataset")
    assert bool(eve.store.pins()) == (excess <= 0)


@WARMTH
def test_a_malformed_pin_is_no_failure_of_the_store(eve: Author, held: slice) -> None:
    root = eve.node(eve.block(b"\xff", Multicodec.DAG_PB))
    eve.warm(held)
    with serving(eve.store, eve.fetch) as server, IpfsClient(server.api) as ipfs, pytest.raises(MalformedNodeError):
        ipfs.pin(root, max_bytes=LIMIT)


def test_a_model_survives_the_deletion_of_a_copy_while_it_is_stored(
    eve: Author, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(eve.store) as server, IpfsClient(server.api) as ipfs:
        copy = ipfs.add(b"model")

        def delete_first(node: Any) -> Cid:
            monkeypatch.undo()
            eve.store.discard(copy)
            return ipfs.put_node(node)

        monkeypatch.setattr(ipfs, "put_node", delete_first)
        assert ipfs.cat(Cid.parse(store_evidence(ipfs, [memoryview(b"model")], "audit/1"))) == b"model"
