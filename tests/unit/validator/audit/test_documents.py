"""A settlement document must prove its result."""

from types import SimpleNamespace
from typing import Any

import pytest

from hydra_node.chain.rewards import Reward, RewardTree
from hydra_node.ipfs.ipld.unixfs import cid_of
from hydra_node.protocol import settlements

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
def test_a_document_with_altered_leaves_is_rejected(change: dict[str, Any]) -> None:
    ipfs: Any = SimpleNamespace(get_node=lambda cid, **_: {"leaves": [TREE.leaves()[0] | change]})
    result: Any = SimpleNamespace(root=TREE.root, total=TREE.total, evidence_cid=str(cid_of(b"")))
    with pytest.raises(settlements.InvalidSettlementError):
        settlements.fetch(ipfs, 7, result)
