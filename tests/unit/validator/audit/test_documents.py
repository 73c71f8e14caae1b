"""A minority validator cannot change rewards or verdicts through the document that it attaches to an honest root."""

import contextlib
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from hydra_node import settlements
from hydra_node.chain.rewards.tree import Reward, RewardTree
from hydra_node.storage.ipld.unixfs import cid_of
from hydra_validator.audit import verify

TREE = RewardTree(7, [Reward("0x" + "ab" * 20, 5, bytes(32))])


@pytest.mark.parametrize(
    "change",
    [
        {"account": "ab" * 20},  # same leaf hash, but the next round would count it as a second account
        {"account": "0x " + "ab" * 20},
        {"account": "nobody"},
        {"cumulative": str(2**256)},
        {"evidence": b""},
    ],
)
def test_a_document_with_altered_leaves_is_skipped(change: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    stored = {cid_of(b"false"): [TREE.leaves()[0] | change], cid_of(b"true"): TREE.leaves()}
    monkeypatch.setattr(settlements, "backed_cids", lambda *_: [(str(cid), 0.5) for cid in stored])
    ipfs: Any = SimpleNamespace(get_node=lambda cid, **_: {"leaves": stored[cid]})
    settled: Any = SimpleNamespace(args={"jobId": 7, "root": TREE.root})
    assert settlements.read(MagicMock(), ipfs, settled).tree(settled).rewards == TREE.rewards


@pytest.mark.parametrize("missing", [0, 1])
async def test_declaring_evidence_missing_does_not_disprove_a_root(
    missing: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def rebuild(_rounds: object, ignored: object, _event: object) -> Any:
        return SimpleNamespace(holds=not (ignored or missing), missing=0 if ignored else missing)

    rounds = MagicMock(
        downloads=lambda _job, _report, ignored: contextlib.nullcontext(ignored),
        evidence=lambda _job, ignored, *_: ignored,
    )
    for name in ("Watch", "chain_time", "load", "Rounds"):
        monkeypatch.setattr(verify, name, lambda *_: rounds)
    monkeypatch.setattr(verify, "_rebuild", rebuild)
    only_available = settlements.SettlementDocument([], missing=(b"everything",))
    monkeypatch.setattr(settlements, "documents", lambda *_: [(only_available, 0.01)])
    found = await verify.verify(MagicMock(), MagicMock(), 7, lambda *_: None)
    assert found.holds or found.missing
