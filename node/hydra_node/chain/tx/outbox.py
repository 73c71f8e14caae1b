"""The outbox: a durable SQLite record of the transactions that one account has signed, used to recover after a crash.

    sent <-> mined -> final, failed or replaced

An entry is a call together with its nonce, and exists from the moment at which the call is signed. It is flushed to
disk before it is broadcast. No method removes an entry, changes its nonce or leaves one of the last three states. The
one exception is a transaction that a host has lost by restoring a backup, which becomes *replaced* from any state.

An entry may have an idempotency key, such as "round-7-commit", which finds it from any process. An entry without a key
belongs to the caller that waits for it, its *owner*. If that caller stops before it has the outcome, the entry is
*interrupted*, and an identical call takes it over.
"""

import logging
import sqlite3
import threading
import time
import uuid
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from enum import StrEnum
from pathlib import Path
from typing import Any

import msgspec
from eth_utils.address import to_checksum_address
from filelock import FileLock, Timeout

from hydra_node.chain.rpc.client import Rpc
from hydra_node.chain.tx.fees import Fees
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.errors import HydraError
from hydra_node.system import filesystem
from hydra_node.system.database import is_corruption, open_database

log = logging.getLogger(__name__)


@contextmanager
def warn_on_failure(warning: str) -> Iterator[None]:
    """Catch an OSError or HydraError from the block, and log it after the text `warning` instead of raising it.

    This is for cleanup after a payment: a caller who saw an error at that point would pay again.
    """
    try:
        yield
    except (OSError, HydraError) as error:
        log.warning("%s: %s", warning, error)


PENDING_POLL_SECONDS = 5.0
SCHEMA_VERSION = 3
_SCHEMA = """
CREATE TABLE IF NOT EXISTS entries (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    key TEXT, state TEXT NOT NULL, nonce INTEGER NOT NULL, reason TEXT, block INTEGER, owner TEXT,
    call TEXT NOT NULL, attempts TEXT NOT NULL  -- both are JSON
);
CREATE UNIQUE INDEX IF NOT EXISTS keys ON entries (key) WHERE state NOT IN ('failed', 'replaced');
CREATE INDEX IF NOT EXISTS states ON entries (state);
CREATE INDEX IF NOT EXISTS nonces ON entries (nonce);
CREATE INDEX IF NOT EXISTS unreported ON entries (number) WHERE owner IS NOT NULL;
"""

_LOST = "the host has restored an older backup, which has undone this transaction; repeat the command"
_MAX_SQLITE_INTEGER = 2**63 - 1


class DamagedOutboxError(HydraError):
    """The local file that records an account's signed transactions is corrupt, so nothing more can be sent safely."""


class TxState(StrEnum):
    """The state of a signed transaction in the outbox.

    It is `SENT` until a block has it, and `MINED` until that block is final. It ends as `FINAL` if it succeeded,
    `FAILED` if it reverted, or `REPLACED` if a cancellation or another transaction took its nonce.
    """

    SENT = "sent"
    MINED = "mined"
    FINAL = "final"
    REPLACED = "replaced"
    FAILED = "failed"

    @property
    def has_failed(self) -> bool:
        """Whether a transaction in this state has had no effect and never will, because it reverted or was replaced."""
        return self in {TxState.REPLACED, TxState.FAILED}


@dataclass(frozen=True, slots=True)
class TxAttempt:
    """One signed version of a transaction. A stuck transaction is signed again with the same nonce and higher fees.

    Attributes:
        tx_hash: The hash of this version.
        raw: Its signed bytes.
        fees: The gas price that it offers.
        signed_at: When it was signed, in Unix seconds.
        signed_block: The number of the latest block at that time.
        cancels: Whether it does nothing, and so cancels the original call.
    """

    tx_hash: bytes
    raw: bytes = field(repr=False)
    fees: Fees
    signed_at: float
    signed_block: int
    cancels: bool = False


@dataclass(frozen=True, slots=True)
class OutboxEntry:
    """The record of one contract call that an account has signed, and of what has become of it.

    Attributes:
        number: The entry's number in the outbox, which `hydra-node tx` shows.
        key: The idempotency key, if the call has one.
        call: The call.
        state: Whether it is pending, mined or failed.
        nonce: The nonce that all of its attempts share.
        attempts: Its signed versions, oldest first.
        reason: Why it has failed or is delayed.
        block: The number of the block in which its nonce was used.
        owner: The ID of the caller that waits for it. It is None if the call has a key, or its outcome was reported.
    """

    number: int
    key: str | None
    call: ContractCall
    state: TxState
    nonce: int
    attempts: tuple[TxAttempt, ...]
    reason: str | None
    block: int | None
    owner: str | None

    @property
    def created(self) -> float:
        """When the call was first signed, in Unix seconds."""
        return self.attempts[0].signed_at

    @property
    def latest(self) -> TxAttempt:
        """The most recently signed version of the transaction."""
        return self.attempts[-1]


class Outbox:
    """A durable SQLite record of the transactions that one account has signed on one chain.

    Threads and processes share the file. Any method may raise `HydraError`, and queries return the oldest entry first.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        # Whoever reads the file can broadcast its signed transactions, including those that were canceled.
        filesystem.private_directory(path.parent)
        self._lock = threading.Lock()
        with self._translate_errors():
            sqlite3.connect(path).close()
            path.chmod(0o600)  # before SQLite copies the mode to its write-ahead log
            self._db = open_database(path, [_SCHEMA])
        self._db.row_factory = sqlite3.Row

    @classmethod
    def replace_if_damaged(cls, rpc: Rpc, address: str, path: Path) -> None:
        """Move the outbox file at `path` aside if it is damaged, so that an empty outbox can take its place.

        If it is damaged, this first blocks until the account `address` has no pending transaction. The file is kept
        with the suffix `.damaged`, and a warning is logged.

        That is safe for a trainer, a validator and the daemon, which decide every contract call from the chain's state.
        Once none of their transactions is pending, that state shows all that they have sent, so they repeat nothing. It
        is not safe for a transfer, because only the outbox tells a repeated transfer from a new one. Commands and
        gateways therefore refuse a damaged outbox instead.
        """
        try:
            with closing(cls(path)) as outbox:
                outbox.check()
        except DamagedOutboxError as error:
            problem = error.what
        else:
            return

        account = to_checksum_address(address)
        count = rpc.w3.eth.get_transaction_count
        while count(account, "pending") > count(account, "latest"):
            rpc.outages.report(f"{problem}; waiting for the pending transactions of {account}")
            time.sleep(PENDING_POLL_SECONDS)
        aside = path.with_suffix(".damaged")
        for suffix in ("-wal", "-shm"):  # first, or a crash would leave them to a new file
            filesystem.remove(path.with_name(path.name + suffix))
        filesystem.replace(path, aside)
        advice = "Before you repeat an interrupted payment, check the balance"
        log.warning("%s, and was moved to %s. %s", problem, aside, advice)

    def close(self) -> None:
        with self._lock:
            self._db.close()

    def check(self) -> None:
        """Check the integrity of the whole outbox file and its entries. Raises `DamagedOutboxError`."""
        (verdict,) = self._execute("PRAGMA integrity_check(1)")[0]
        if verdict != "ok":
            raise self._damaged(verdict)
        self.entries()

    def entry(self, number: int) -> OutboxEntry:
        """Return the recorded transaction with this `number`. Raises `HydraError` if there is none."""
        found = self._select("number = ?", number) if 0 < number <= _MAX_SQLITE_INTEGER else []
        if not found:
            raise HydraError(f"there is no transaction number {number}", remedy="see: hydra-node tx list")
        return found[0]

    def entries(self) -> list[OutboxEntry]:
        return self._select("1")

    def unsettled(self) -> list[OutboxEntry]:
        """Return the transactions whose outcome can still change, being pending or in a block that is not final."""
        return self._select("state IN ('sent', 'mined')")

    def last_executed(self) -> OutboxEntry | None:
        """Return the account's latest transaction in a final block, whether it succeeded or reverted, or None."""
        found = self._select("number = (SELECT MAX(number) FROM entries WHERE state IN ('final', 'failed'))")
        return found[0] if found else None

    def lost(self) -> list[OutboxEntry]:
        """Return the transactions that the host lost by restoring a backup, and that are not yet resent or given up."""
        return self._select("state = 'replaced' AND reason = ?", _LOST)

    def mark_lost(self, numbers: Sequence[int]) -> None:
        """Record that the host lost the transactions with these `numbers` by restoring a backup.

        This frees their nonces and idempotency keys.
        """
        # A call that had reverted has had no effect on either chain, so nothing is left to decide about it.
        update = """UPDATE entries SET reason = iif(state = 'failed', reason, ?), state = 'replaced', block = NULL,
            owner = NULL WHERE number IN (SELECT value FROM json_each(?))"""
        self._execute(update, _LOST, _to_json(numbers), sync=True)

    def settle_lost(self, number: int, reason: str) -> None:
        """Record, as the text `reason`, whether a transaction that the host had lost was sent again or given up."""
        self._execute("UPDATE entries SET reason = ? WHERE number = ?", reason, number, sync=True)

    def last_block(self) -> int:
        """Return the number of the highest block in which one of the account's transactions was seen, or 0."""
        return int(self._execute("SELECT MAX(block) FROM entries")[0][0] or 0)

    def by_key(self, key: str) -> OutboxEntry | None:
        """Return the transaction with this idempotency `key`, or None. Failed and replaced ones do not count."""
        found = self._select("key = ? AND state NOT IN ('failed', 'replaced')", key)
        return found[0] if found else None

    def has_reverted(self, key: str) -> bool:
        """Return whether a transaction with this idempotency `key` has reverted in a final block, and so cost gas."""
        return bool(self._select("key = ? AND state = 'failed'", key))

    def by_nonce(self, nonce: int) -> list[OutboxEntry]:
        return self._select("nonce = ?", nonce)

    def interrupted(self, call: ContractCall | None = None) -> list[OutboxEntry]:
        """Return the transactions whose sender stopped, for example by a crash, before it learned their outcome.

        With `call`, only the transactions that equal it apart from the gas limit are returned.

        The caller must hold the account's lock. This method tests whether a sender is alive by briefly taking that
        sender's lock file, so a concurrent call would find the file locked, and conclude that the sender is alive.
        """
        owned = self._select("owner IS NOT NULL")
        if call is not None:
            owned = [entry for entry in owned if replace(entry.call, gas=call.gas) == call]
        left = [entry for entry in owned if entry.owner is not None and not self._is_present(entry.owner)]
        # Read again, because an owner may have received its outcome just before it left.
        return [entry for entry in left if self.entry(entry.number).owner is not None]

    def add(self, call: ContractCall, key: str | None, owner: str, nonce: int, attempt: TxAttempt) -> OutboxEntry:
        """Record a newly signed transaction durably, and return its entry. This must happen before it is broadcast.

        The caller must hold the account's lock. `owner` is from `new_owner`, and is recorded only if there is no `key`.
        """
        # Without the fsync, a power failure could erase the entry of a transaction that is mined, and a rerun would
        # give the same call a second nonce.
        insert = "INSERT INTO entries (key, state, nonce, owner, call, attempts) VALUES (?, 'sent', ?, ?, ?, ?)"
        self._execute(
            insert, key, nonce, owner if key is None else None, _to_json(call), _to_json([attempt]), sync=True
        )
        return self.by_nonce(nonce)[-1]

    def add_attempt(self, number: int, attempt: TxAttempt) -> None:
        """Record a newly signed replacement of the transaction `number` durably. Do this before it is broadcast.

        The caller must hold the account's lock.
        """
        attempts = _to_json([*self.entry(number).attempts, attempt])
        self._execute("UPDATE entries SET attempts = ? WHERE number = ?", attempts, number, sync=True)

    def set_state(self, number: int, state: TxState, block: int | None, reason: str | None = None) -> None:
        """Record the `state` and `block` that the chain shows for a transaction, unless its outcome is final."""
        # Trackers write without the account lock. The condition keeps one that has asked a lagging node from reopening
        # what another has settled. No fsync is needed, since the chain can be asked again.
        update = "UPDATE entries SET state = ?, block = ?, reason = ? WHERE number = ? AND state IN ('sent', 'mined')"
        self._execute(update, state, block, reason, number)

    def set_reason(self, number: int, reason: str) -> None:
        """Record why a transaction whose outcome is not final yet is delayed, for `hydra-node tx list` to show."""
        self._execute("UPDATE entries SET reason = ? WHERE number = ? AND state IN ('sent', 'mined')", reason, number)

    def set_owner(self, number: int, owner: str) -> None:
        """Record that the caller `owner` has taken over an interrupted transaction, and now waits for its outcome."""
        self._execute("UPDATE entries SET owner = ? WHERE number = ?", owner, number)

    def mark_reported(self, numbers: Sequence[int]) -> None:
        """Record that the caller has learned the outcome of these transactions, so an identical call is sent anew."""
        update = "UPDATE entries SET owner = NULL WHERE number IN (SELECT value FROM json_each(?))"
        self._execute(update, _to_json(numbers))

    @contextmanager
    def new_owner(self) -> Iterator[str]:
        """Yield a new ID that marks transactions as being awaited by a live caller, for as long as the block runs.

        The proof of life is a lock file, which a crash releases too.
        """
        owner = uuid.uuid4().hex
        lock = self._owner_lock(owner)
        lock.acquire()
        try:
            yield owner
        finally:
            _remove(lock)

    def _is_present(self, owner: str) -> bool:
        lock = self._owner_lock(owner)
        try:
            lock.acquire(timeout=0)
        except Timeout:
            return True
        _remove(lock)
        return False

    def _owner_lock(self, owner: str) -> FileLock:
        folder = filesystem.private_directory(self._path.parent / "owners")
        return FileLock(folder / f"{owner}.lock", thread_local=False)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            if is_corruption(error):
                raise self._damaged(error) from None
            raise HydraError(
                f"cannot access the outbox {self._path} ({error})",
                remedy="keep the file; free some space, or check the disk and the directory's permissions",
            ) from None

    def _damaged(self, detail: object) -> DamagedOutboxError:
        return DamagedOutboxError(
            f"the outbox {self._path} is corrupt ({str(detail)[:100]})",
            remedy="move the file away; it may list sent transactions, so check the account on chain first",
        )

    def _execute(self, statement: str, *values: Any, sync: bool = False) -> list[sqlite3.Row]:
        """Run one statement atomically. It survives a crash of the process, and with `sync` also a power failure."""
        with self._lock, self._translate_errors():
            self._db.execute(f"PRAGMA synchronous = {'FULL' if sync else 'NORMAL'}")
            return self._db.execute(statement, values).fetchall()

    def _select(self, condition: str, *values: Any) -> list[OutboxEntry]:
        query = f"SELECT * FROM entries WHERE {condition} ORDER BY number"  # noqa: S608  constant SQL
        try:
            return [_entry(row) for row in self._execute(query, *values)]
        except (ValueError, TypeError) as error:  # SQLite has no checksums, so damage within a value gets this far
            raise self._damaged(error) from None


def _remove(lock: FileLock) -> None:
    # Windows cannot delete an open file. Releasing it first is safe, since no later owner has the same name.
    with warn_on_failure("cannot remove a lock file"):
        lock.release()
        filesystem.remove(Path(lock.lock_file))


def _to_json(value: object) -> str:
    return msgspec.json.encode(value, enc_hook=bytes).decode()  # the hook is for web3.py's HexBytes


def _entry(row: sqlite3.Row) -> OutboxEntry:
    decoded = {name: msgspec.json.decode(row[name]) for name in ("call", "attempts")}
    return msgspec.convert(dict(row) | decoded, OutboxEntry)
