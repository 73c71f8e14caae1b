"""Nonce allocation when the node and the outbox disagree."""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, cast

import pytest

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.fees import Fees
from hydra_node.chain.tx.nonces import NonceManager
from hydra_node.chain.tx.outbox import Outbox, TxAttempt
from hydra_node.chain.tx.transactions import ContractCall
from tests.support.chain.rpc import InterceptedRpc

ADDRESS = "0x" + "11" * 20


@dataclass
class Node(InterceptedRpc):
    """A fake node with one account's transaction count and receipts."""

    counted: int = 0
    mined: set[str] = field(default_factory=set)

    def __post_init__(self) -> None:
        super().__init__()

    def request(self, method: str, *params: Any) -> Any:
        if method == "eth_getTransactionCount":
            return hex(self.counted)
        assert method == "eth_getTransactionReceipt"
        return {"transactionHash": params[0]} if params[0] in self.mined else None


@pytest.fixture
def outbox(tmp_path: Path) -> Outbox:
    return Outbox(tmp_path / "outbox" / "account.sqlite")


def nonce_manager(node: Node, outbox: Outbox, tmp_path: Path) -> NonceManager:
    return NonceManager(cast(Rpc, node), ADDRESS, outbox, tmp_path / "account.lock")


def sent(outbox: Outbox, nonce: int) -> tuple[int, str]:
    """Add a pending transaction and return its entry number and hash."""
    tx_hash = bytes([nonce]) * 32
    number = outbox.prepare(ContractCall("payment", ADDRESS, b"", value=1, gas=21_000)).number
    outbox.record_attempt(number, nonce, TxAttempt(tx_hash, b"raw", Fees(1, None)))
    return number, f"0x{tx_hash.hex()}"


def test_pending_nonce_is_skipped(outbox: Outbox, tmp_path: Path) -> None:
    sent(outbox, 0)
    sent(outbox, 1)
    assert nonce_manager(Node(), outbox, tmp_path).next() == 2


def test_mined_nonce_is_skipped_when_the_node_lags(outbox: Outbox, tmp_path: Path) -> None:
    number, _ = sent(outbox, 0)
    outbox.mark_mined(number, 7, b"\x07" * 32, final=False)
    assert nonce_manager(Node(), outbox, tmp_path).next() == 1


def test_nonce_finalized_during_the_query_is_skipped(outbox: Outbox, tmp_path: Path) -> None:
    """Reusing it would produce identical bytes, and the second transaction would appear to be mined already."""
    number, tx_hash = sent(outbox, 0)
    outbox.mark_mined(number, 7, b"\x07" * 32, final=True)
    assert nonce_manager(Node(counted=0, mined={tx_hash}), outbox, tmp_path).next() == 1


def test_reverted_transaction_uses_its_nonce(outbox: Outbox, tmp_path: Path) -> None:
    number, tx_hash = sent(outbox, 0)
    outbox.mark_failed(number, "it ran out of gas", block=7)
    assert nonce_manager(Node(counted=0, mined={tx_hash}), outbox, tmp_path).next() == 1


def test_rolled_back_nonce_is_reused(outbox: Outbox, tmp_path: Path) -> None:
    number, _ = sent(outbox, 0)
    outbox.mark_mined(number, 7, b"\x07" * 32, final=True)
    assert nonce_manager(Node(), outbox, tmp_path).next() == 0


def test_external_transactions_are_counted(outbox: Outbox, tmp_path: Path) -> None:
    sent(outbox, 0)
    assert nonce_manager(Node(counted=5), outbox, tmp_path).next() == 5
