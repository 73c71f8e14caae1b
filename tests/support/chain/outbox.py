"""Outbox entries for tests that need no chain."""

from hydra_node.chain.tx.fees import Fees
from hydra_node.chain.tx.outbox import Outbox, OutboxEntry, TxAttempt
from hydra_node.chain.tx.transactions import ContractCall

ADDRESS = "0x" + "11" * 20
PAYMENT = ContractCall("payment", ADDRESS, b"", value=1, gas=21_000)


def add_entry(outbox: Outbox, nonce: int, *, key: str | None = None, owner: str = "gone") -> OutboxEntry:
    """Add a pending payment with made-up bytes."""
    return outbox.add(PAYMENT, key, owner, nonce, TxAttempt(nonce.to_bytes(32), b"raw", Fees(1, None), 0.0, 0))
