"""Nonce allocation when the node and the outbox disagree."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from hydra_node.chain.tx.outbox import Outbox, TxState
from hydra_node.chain.tx.sender import next_nonce
from tests.support.chain.outbox import ADDRESS, add_entry
from tests.support.chain.rpc import InterceptedRpc

HASH = "0x" + "07" * 32


@dataclass
class Node(InterceptedRpc):
    """A fake node with one account's transaction count, and a block with the nonces in `mined`."""

    counted: int = 0
    mined: set[int] = field(default_factory=set)
    chain: int = 1337

    def __post_init__(self) -> None:
        super().__init__()

    def request(self, method: str, *params: Any) -> Any:
        if method == "eth_getTransactionCount":
            return hex(self.counted)
        if method == "eth_chainId":
            return hex(self.chain)
        assert method == "eth_getBlockByNumber"
        transactions = [{"hash": HASH, "from": ADDRESS, "nonce": hex(nonce)} for nonce in self.mined]
        return {"hash": HASH, "transactions": transactions}


@pytest.fixture
def outbox(tmp_path: Path) -> Outbox:
    return Outbox(tmp_path / "outbox" / "account.sqlite")


def test_pending_nonce_is_skipped(outbox: Outbox) -> None:
    add_entry(outbox, 0)
    add_entry(outbox, 1)
    assert next_nonce(Node(), ADDRESS, outbox) == 2


def test_mined_nonce_is_skipped_when_the_node_lags(outbox: Outbox) -> None:
    number = add_entry(outbox, 0).number
    outbox.set_state(number, TxState.MINED, 7)
    assert next_nonce(Node(), ADDRESS, outbox) == 1


def test_nonce_finalized_during_the_query_is_skipped(outbox: Outbox) -> None:
    """Reusing it would produce identical bytes, and the second transaction would appear to be mined already."""
    number = add_entry(outbox, 0).number
    outbox.set_state(number, TxState.FINAL, 7)
    assert next_nonce(Node(counted=0, mined={0}), ADDRESS, outbox) == 1


def test_reverted_transaction_uses_its_nonce(outbox: Outbox) -> None:
    number = add_entry(outbox, 0).number
    outbox.set_state(number, TxState.FAILED, 7, "it ran out of gas")
    assert next_nonce(Node(counted=0, mined={0}), ADDRESS, outbox) == 1


def test_rolled_back_nonce_is_reused(outbox: Outbox) -> None:
    number = add_entry(outbox, 0).number
    outbox.set_state(number, TxState.FINAL, 7)
    assert next_nonce(Node(), ADDRESS, outbox) == 0


def test_external_transactions_are_counted(outbox: Outbox) -> None:
    add_entry(outbox, 0)
    assert next_nonce(Node(counted=5), ADDRESS, outbox) == 5


def test_final_nonce_is_never_reused_on_a_public_chain(outbox: Outbox) -> None:
    outbox.set_state(add_entry(outbox, 0).number, TxState.FINAL, 7)
    assert next_nonce(Node(chain=8453), ADDRESS, outbox) == 1
