"""Content that an attacker puts straight into its own block store, past every check of the client."""

from collections.abc import Sequence

from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from tests.support.training.digits import digits_spec

COLUMNS: dag.Node = [{"name": "x", "kind": "number"}]


class Forger:
    """Builds blocks in a store."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store

    def block(self, data: bytes, codec: Multicodec = Multicodec.RAW) -> Cid:
        cid = Cid.of(codec, data)
        self._store.put(cid, data)
        return cid

    def node(self, node: dag.Node) -> Cid:
        return self.block(dag.encode(node), Multicodec.DAG_CBOR)

    def folder(self, children: Sequence[Cid]) -> Cid:
        """Store a directory that says of each child that it has one byte."""
        entries = {f"{number:04}": unixfs.UnixfsEntry(child, 1, 1) for number, child in enumerate(children)}
        return unixfs.put_directory(entries, self._store.put).cid

    def dataset(self, *partitions: Cid, nbytes: int = 1) -> Cid:
        listed: dag.Node = [{"shards": each, "rows": 1, "nbytes": nbytes} for each in partitions]
        return self.node({"format": "hydra-parquet-1", "columns": COLUMNS, "license": "none", "partitions": listed})

    def job(self, dataset: Cid, program: Cid | None = None) -> TrainingSpec:
        return digits_spec(str(dataset), program=str(program or self.folder([self.block(b"p")])))

    def link_lists(self, count: int) -> list[Cid]:
        """Store dag-cbor lists of 2 MB, each of which repeats one link."""
        return [self.node([self.block(b"leaf %d" % number)] * 51_000) for number in range(count)]

    def aliasing_job(self, lists: Sequence[Cid]) -> TrainingSpec:
        """Return a job whose dataset names `lists` as plain bytes, and whose program names them as dag-cbor."""
        as_bytes = [Cid(Multicodec.RAW, each.digest) for each in lists]
        return self.job(self.dataset(self.folder(as_bytes), nbytes=10**8), self.folder(lists))
