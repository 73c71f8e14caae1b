"""Nonce allocation across the processes that share a state directory, using a lock file and the outbox."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from eth_utils.address import to_checksum_address
from filelock import FileLock, Timeout

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.outages import Outages
from hydra_node.chain.tx.cleanup import cleaning_up
from hydra_node.chain.tx.outbox import Outbox, OutboxEntry, TxState
from hydra_node.errors import HydraError

_POLL_SECONDS = 0.01


class AccountBusyError(HydraError):
    """Another process held the account lock for too long."""


@contextmanager
def lock_account(file: Path, address: str, seconds: float, outages: Outages) -> Iterator[None]:
    """Hold an account's lock file. Raises `AccountBusyError`.

    The wait ends after `seconds` plus the patience of `outages`, because the holder may be waiting for the chain.
    """
    lock = FileLock(file)
    started = time.monotonic()
    while not lock.is_locked:
        try:
            lock.acquire(timeout=1, poll_interval=_POLL_SECONDS)
        except Timeout:
            waited = time.monotonic() - started
            held = f"another process has held the lock for {address} for {waited:.0f} s"
            if waited > seconds + outages.patience:
                raise AccountBusyError(held, remedy=f"stop it; the lock is {file}") from None
            if waited > seconds:
                outages.report(held)
    try:
        yield
    finally:
        with cleaning_up(f"cannot release {file}"):
            lock.release()


def next_nonce(rpc: Rpc, address: str, outbox: Outbox) -> int:
    """Return an account's next nonce. The caller must hold the account's lock.

    Starts at the node's pending count, which includes external senders, and skips nonces of outbox entries that the
    node has dropped or not counted yet.
    """
    account = to_checksum_address(address)
    nonce: int = rpc.w3.eth.get_transaction_count(account, "pending")
    if not rpc.is_local:  # a pending count does not show whether its node lags
        nonce = max(nonce, rpc.w3.eth.get_transaction_count(account, "latest"))
    # The node does not count a transaction that it has dropped, or that was saved just before a crash. Another call
    # with that nonce would compete with it, and only one of them could be mined.
    while any(_holds_its_nonce(rpc, address, entry) for entry in outbox.by_nonce(nonce)):
        nonce += 1
    return nonce


def _holds_its_nonce(rpc: Rpc, address: str, entry: OutboxEntry) -> bool:
    """An entry always does, unless a development chain has been rolled back."""
    if entry.state in (TxState.SENT, TxState.MINED) or not rpc.is_local:
        return True
    assert entry.block is not None
    block = rpc.find_full_block(entry.block)
    return block is not None and block.find(address, entry.nonce) is not None
