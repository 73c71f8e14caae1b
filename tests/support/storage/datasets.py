"""In-memory content and small submissions for dataset tests."""

import io
from pathlib import Path

from hydra_node.datasets.dataset import Entry
from hydra_node.datasets.items import Item, Schema
from hydra_node.storage.errors import ContentNotFoundError
from hydra_node.storage.ipld import dag, unixfs
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.filesystem import import_tree

SCHEMA = Schema("u1", (2, 2), 16, 10)


class Memory:
    """An in-memory fake of the `IpfsClient` methods that `dataset` uses."""

    def __init__(self):
        self.blocks: dict[Cid, bytes] = {}

    def add(self, data: bytes | Path) -> Cid:
        if isinstance(data, Path):
            return import_tree(data, self.blocks.__setitem__).cid
        return unixfs.import_file(io.BytesIO(data), self.blocks.__setitem__)

    def unpin(self, cid: Cid) -> None:
        pass

    def block(self, cid: Cid) -> bytes:
        if cid not in self.blocks:
            raise ContentNotFoundError(str(cid))
        return self.blocks[cid]

    def cat(self, cid: Cid, max_bytes: int = 2**30) -> bytes:
        return b"".join(unixfs.export_file(cid, self.block, max_bytes))

    def put_node(self, node: dag.Node) -> Cid:
        data = dag.encode(node)
        cid = Cid.of(Codec.DAG_CBOR, data)
        self.blocks[cid] = data
        return cid

    def get_node(self, cid: Cid) -> dag.Node:
        return dag.decode(self.blocks[cid])


def item_of(n: int) -> Item:
    return Item(bytes([n, n, n, n]), n % 10)


def entry_of(payload: Cid, submission: int, accepted=(0, 2)) -> Entry:
    return Entry(
        payload=payload,
        contributor="0x" + "ab" * 20,
        submission=submission,
        licence_hash=b"l" * 32,
        consent_hash=b"c" * 32,
        accepted=accepted,
        scores=tuple(range(len(accepted))),
    )
