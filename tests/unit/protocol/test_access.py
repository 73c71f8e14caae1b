"""On a hosted network, a node serves the part of a dataset or a campaign that it has, and only to its readers."""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import pytest

from hydra_node.chain.bindings.base import JobEvent
from hydra_node.chain.bindings.events import Accepted, Committed, JobOpened, Revealed, Revoked
from hydra_node.chain.enums import Kind
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.protocol import access
from tests.support.events import FakeHistory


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
    monkeypatch.setattr(access, "running_jobs", lambda _history: {})
    history = Mock(find=lambda _kind: [job], latest=lambda _kind, job_id: job)
    allows = DatasetAccess(Mock(store=store), Mock(history=history)).allows

    store.put_all({cid: blocks[cid] for cid in (dataset, manifest_part, partitions[0], early, unrelated)})
    assert allows("trainer", partitions[0]) and allows("trainer", early)
    assert not allows("trainer", unrelated)
    assert allows("member", dataset) and allows("member", manifest_part)
    assert not allows("member", partitions[0]) and not allows("member", early)

    store.put_all({cid: blocks[cid] for cid in (partitions[1], late)})
    assert allows("trainer", late) and not allows("member", late)


def test_a_validator_serves_a_submission_to_the_sponsor_from_the_proof_until_a_withdrawal(tmp_path: Path) -> None:
    store, history = BlockStore(tmp_path), FakeHistory()
    payload = Cid.of(Multicodec.RAW, b"rows")
    store.put(payload, b"rows")
    history.emit(JobOpened, job_id=1, sponsor="sponsor", kind=Kind.CAMPAIGN, terms=Mock())
    history.emit(Accepted, job_id=1, validator="validator")
    history.emit(Committed, job_id=1, submission_id=7, payer="page")
    history.emit(Revealed, job_id=1, submission_id=7, cid=str(payload))

    class SubmissionAccess(access.BlockAccess):
        def _grants_of(self, event: JobEvent) -> Iterator[access._Grant]:
            return super()._grants_of(event) if isinstance(event, Revealed) else iter(())

    def record_proof(job: int, account: str) -> None:
        block = dag.encode(tags.node(access.possession_tag(job, payload, account), payload))
        store.put(tag := Cid.of(Multicodec.DAG_CBOR, block), block)
        store.pin(tag)

    allows = SubmissionAccess(Mock(store=store), Mock(history=history, address="validator")).allows
    record_proof(1, "somebody else")
    record_proof(2, "page")
    assert not allows("sponsor", payload)
    record_proof(1, "page")
    assert allows("sponsor", payload) and not allows("member", payload)
    history.emit(Revoked, job_id=1, submission_id=7)
    assert not allows("sponsor", payload)
