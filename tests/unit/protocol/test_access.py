"""A trainer on a hosted network serves the part of a dataset that it has, and only to the job's trainers."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from hydra_node.chain.bindings.base import JobEvent
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol import access


def test_a_part_of_a_dataset_is_served_while_the_rest_is_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    blocks: dict[Cid, bytes] = {}

    def block(codec: Multicodec, data: bytes) -> Cid:
        cid = Cid.of(codec, data)
        blocks[cid] = data
        return cid

    early, late, unrelated = (block(Multicodec.RAW, row) for row in (b"early", b"late", b"unrelated"))
    folders = [{"shard": unixfs.UnixfsEntry(shard, 1, 1)} for shard in (early, late)]
    partitions = [unixfs.put_directory(folder, blocks.__setitem__).cid for folder in folders]
    manifest_part = block(Multicodec.DAG_CBOR, dag.encode([*partitions]))
    dataset = block(Multicodec.DAG_CBOR, dag.encode({"partitions": {"/parts": [manifest_part]}}))
    job = Mock()

    class DatasetAccess(access.BlockAccess):
        def _grants_of(self, event: JobEvent) -> Iterator[access._Grant]:
            yield access._Grant(job, dataset, access._Audience.MEMBERS, is_shallow=True)
            yield access._Grant(job, dataset, access._Audience.READERS)

    monkeypatch.setattr(access, "row_readers", lambda _client, _job_id: {"trainer"})
    store = BlockStore(tmp_path)
    history = Mock(find=lambda _kind: [job], latest=lambda _kind, job_id: job)
    allows = DatasetAccess(Mock(store=store), Mock(history=history)).allows

    store.put_all({cid: blocks[cid] for cid in (dataset, manifest_part, partitions[0], early, unrelated)})
    assert allows("trainer", partitions[0]) and allows("trainer", early)
    assert not allows("trainer", unrelated)
    assert allows("member", dataset) and allows("member", manifest_part)
    assert not allows("member", partitions[0]) and not allows("member", early)

    store.put_all({cid: blocks[cid] for cid in (partitions[1], late)})
    assert allows("trainer", late) and not allows("member", late)
