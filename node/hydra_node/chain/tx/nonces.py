"""Nonce allocation across the processes that share a state directory, using a lock file and the outbox."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from eth_utils.address import to_checksum_address
from filelock import FileLock, Timeout

from hydra_node.chain.files import private_directory
from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.rpc.outages import Outages
from hydra_node.chain.tx.outbox import Entry, Outbox, TxState
from hydra_node.errors import HydraError

LOCK_SECONDS = 60.0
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
        lock.release()


class NonceManager:
    """The nonce allocator of one account on one chain."""

    def __init__(self, rpc: Rpc, address: str, outbox: Outbox, lock: Path) -> None:
        self._rpc = rpc
        self._address = address
        self._outbox = outbox
        self._lock = private_directory(lock.parent) / lock.name

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Hold the exclusive right to send from the account. Raises `AccountBusyError`."""
        with lock_account(self._lock, self._address, LOCK_SECONDS, self._rpc.outages):
            yield

    def next(self) -> int:
        """Return the next nonce. The caller must hold the lock.

        Starts at the node's pending count, which includes external senders, and skips nonces of outbox entries that the
        node has dropped or not counted yet.
        """
        address = to_checksum_address(self._address)
        nonce: int = self._rpc.w3.eth.get_transaction_count(address, "pending")
        if not self._rpc.is_local:  # a pending count does not show whether its node lags
            nonce = max(nonce, self._rpc.w3.eth.get_transaction_count(address, "latest"))
        while any(self._uses_nonce(entry) for entry in self._outbox.by_nonce(nonce)):
            nonce += 1
        return nonce

    def _uses_nonce(self, entry: Entry) -> bool:
        """Return whether an entry holds its nonce. It always does, unless a development chain has been rolled back."""
        if entry.state in (TxState.SENT, TxState.MINED) or not self._rpc.is_local:
            return True
        assert entry.block is not None
        block = self._rpc.find_full_block(entry.block)
        return block is not None and block.find(self._address, entry.nonce) is not None
