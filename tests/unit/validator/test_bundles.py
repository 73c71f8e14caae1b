"""The final documents of past jobs stay available, under few pins."""

from pathlib import Path

import pytest

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_validator.committee import retention


def test_documents_share_pins_and_survive_garbage_collection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "BUNDLE_DOCUMENTS", 3)
    store = BlockStore(tmp_path)
    blocks = [dag.encode({"job": job_id}) for job_id in range(7)]
    documents = {Cid.of(Multicodec.DAG_CBOR, block): block for block in blocks}
    store.put_all(documents)
    for document in documents:
        retention.pin_permanently(store, [document])
    retention.pin_permanently(store, [document])  # as after a crash

    store.gc()
    assert len(store.pins()) == 3
    assert [store.get(document) for document in documents] == blocks
