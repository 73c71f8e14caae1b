"""The durable transaction outbox of one account, stored in SQLite.

    prepared -> simulated -> sent -> mined -> final
                    |          |  \\-> replaced
                    \\----------+---> failed, with the reason

A signed transaction is fsynced before it is broadcast. After a crash at any point, the next process finds everything
that may have been sent and rebroadcasts exactly those bytes.

An entry may have an idempotency key ("round-7-commit"), which finds the same entry from any process. For one hour, a
call without a key likewise resumes an identical call whose outcome was never reported.
"""

from __future__ import annotations

import sqlite3
import threading
import time
import uuid
import weakref
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any

from filelock import FileLock, Timeout

from hydra_node.chain.database import enable_wal, transaction
from hydra_node.chain.files import private_directory
from hydra_node.chain.tx.fees import Fees
from hydra_node.chain.tx.transactions import ContractCall
from hydra_node.errors import HydraError

BUSY_SECONDS = 30.0
_SCHEMA = """
CREATE TABLE IF NOT EXISTS entries (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    key TEXT, title TEXT NOT NULL, target TEXT, data BLOB NOT NULL, value TEXT NOT NULL, gas INTEGER,
    state TEXT NOT NULL, nonce INTEGER, reason TEXT, block INTEGER, block_hash BLOB,
    owner TEXT NOT NULL, created REAL NOT NULL, updated REAL NOT NULL
);
CREATE UNIQUE INDEX IF NOT EXISTS keys ON entries (key) WHERE state NOT IN ('failed', 'replaced');
CREATE INDEX IF NOT EXISTS states ON entries (state);
CREATE INDEX IF NOT EXISTS nonces ON entries (nonce);
CREATE INDEX IF NOT EXISTS untold ON entries (created) WHERE owner != 'told';
CREATE TABLE IF NOT EXISTS offers (
    entry INTEGER NOT NULL REFERENCES entries (number), position INTEGER NOT NULL,
    hash BLOB NOT NULL, raw BLOB NOT NULL, fee TEXT NOT NULL, tip TEXT, cancels INTEGER NOT NULL,
    PRIMARY KEY (entry, position)
);
"""

_MAX_SQLITE_INTEGER = 2**63 - 1

RESUME_WINDOW_SECONDS = 3600.0
_ACKNOWLEDGED = "told"
"""Owner value: the caller has received the outcome."""
_ABANDONED = "nobody"
"""Owner value: the caller stopped waiting."""


class OutboxCorruptError(HydraError):
    """The outbox database is corrupt."""


class OutboxUnusableError(HydraError):
    """The outbox database is temporarily inaccessible."""


class NoSuchEntryError(HydraError):
    """The outbox has no entry with this number."""


_CORRUPTION_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class TxState(StrEnum):
    """The lifecycle state of a transaction."""

    PREPARED = "prepared"
    SIMULATED = "simulated"
    SENT = "sent"
    MINED = "mined"
    FINAL = "final"
    REPLACED = "replaced"
    FAILED = "failed"

    @property
    def is_terminal(self) -> bool:
        return self in {TxState.FINAL, TxState.REPLACED, TxState.FAILED}


@dataclass(frozen=True, slots=True)
class TxAttempt:
    """One of the signed transactions that share an entry's nonce. `cancels` marks a no-op replacement."""

    tx_hash: bytes
    raw: bytes = field(repr=False)
    fees: Fees
    cancels: bool = False


@dataclass(frozen=True, slots=True)
class Entry:
    """A transaction and its status. Times are Unix seconds; `block` is where it was mined."""

    number: int
    key: str | None
    call: ContractCall
    state: TxState
    nonce: int | None
    attempts: tuple[TxAttempt, ...]
    reason: str | None
    block: int | None
    block_hash: bytes | None
    owner: str
    created: float
    updated: float

    @property
    def is_canceled(self) -> bool:
        """Whether a cancellation was signed. An earlier attempt may still be mined."""
        return any(attempt.cancels for attempt in self.attempts)


class Outbox:
    """The transactions of one account on one chain, shared across threads and processes.

    Any method may raise `OutboxCorruptError` or `OutboxUnusableError`. Queries return the oldest entry first.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        private_directory(path.parent)
        self._lock = threading.Lock()
        self.owner = uuid.uuid4().hex
        self._alive: FileLock | None = None
        self._alive_mutex = threading.Lock()
        with self._translate_errors():
            self._db = sqlite3.connect(path, timeout=BUSY_SECONDS, isolation_level=None, check_same_thread=False)
            path.chmod(0o600)
            self._db.row_factory = sqlite3.Row
            enable_wal(self._db)
            self._db.executescript(_SCHEMA)

    def entry(self, number: int) -> Entry:
        """Return an entry by number. Raises `NoSuchEntryError`."""
        found = self._select("number = ?", number) if 0 < number <= _MAX_SQLITE_INTEGER else []
        if not found:
            raise NoSuchEntryError(f"there is no transaction number {number}", remedy="see: hydra-node tx list")
        return found[0]

    def entries(self) -> list[Entry]:
        return self._select("1")

    def in_state(self, *states: TxState) -> list[Entry]:
        return self._select(f"state IN ({', '.join('?' * len(states))})", *states)

    def by_key(self, key: str) -> Entry | None:
        """Return the entry with this idempotency key, unless it failed or was replaced."""
        found = self._select("key = ? AND state NOT IN ('failed', 'replaced')", key)
        return found[0] if found else None

    def by_nonce(self, nonce: int) -> list[Entry]:
        return self._select("nonce = ?", nonce)

    def prepare(self, call: ContractCall, key: str | None = None) -> Entry:
        """Create an entry for a call, or return the one with the same key, which takes the call unless it is signed."""
        now = time.time()
        self._hold_owner_lock()
        what = (call.title, call.address, call.data, str(call.value), call.gas)
        with self._transaction() as db:
            if key is not None:
                row = db.execute(
                    "SELECT number FROM entries WHERE key = ? AND state NOT IN ('failed', 'replaced')", (key,)
                ).fetchone()
                if row is not None:
                    number = row[0]
                    db.execute(
                        "UPDATE entries SET title = ?, target = ?, data = ?, value = ?, gas = ?, owner = ? "
                        "WHERE number = ? AND state IN ('prepared', 'simulated')",
                        (*what, self.owner, number),
                    )
                    return self._read(db, "number = ?", number)[0]
            cursor = db.execute(
                "INSERT INTO entries (key, title, target, data, value, gas, state, owner, created, updated) "
                "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (key, *what, TxState.PREPARED, self.owner, now, now),
            )
            return self._read(db, "number = ?", cursor.lastrowid)[0]

    def mark_simulated(self, number: int, gas: int) -> Entry:
        return self._update(number, state=TxState.SIMULATED, gas=gas)

    def record_attempt(self, number: int, nonce: int, attempt: TxAttempt) -> Entry:
        """Fsync a signed attempt. This must happen before it is broadcast."""
        with self._transaction(durable=True) as db:
            (position,) = db.execute("SELECT COUNT(*) FROM offers WHERE entry = ?", (number,)).fetchone()
            fees = attempt.fees
            db.execute(
                "INSERT INTO offers VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    number,
                    position,
                    attempt.tx_hash,
                    attempt.raw,
                    str(fees.limit),
                    None if fees.tip is None else str(fees.tip),
                    attempt.cancels,
                ),
            )
            return self._set(db, number, {"state": TxState.SENT, "nonce": nonce})

    def discard_attempts(self, number: int) -> Entry:
        """Allow signing again after the node definitely rejected the nonce."""
        with self._transaction() as db:
            db.execute("DELETE FROM offers WHERE entry = ?", (number,))
            return self._set(db, number, {"state": TxState.SIMULATED, "nonce": None})

    def mark_mined(self, number: int, block: int, block_hash: bytes, *, final: bool) -> Entry:
        state = TxState.FINAL if final else TxState.MINED
        return self._update(number, state=state, block=block, block_hash=block_hash)

    def mark_reorged(self, number: int) -> Entry:
        """Return an entry to SENT after a reorg removed its block."""
        return self._update(number, state=TxState.SENT, block=None, block_hash=None)

    def mark_replaced(self, number: int, reason: str) -> Entry:
        return self._update(number, state=TxState.REPLACED, reason=reason)

    def mark_failed(self, number: int, reason: str, *, block: int | None = None) -> Entry:
        """Record a rejection or revert; `block` is set if the transaction was mined."""
        return self._update(number, state=TxState.FAILED, reason=reason, block=block)

    def acknowledge(self, number: int) -> None:
        self._update(number, owner=_ACKNOWLEDGED)

    def abandon(self, number: int) -> None:
        self._update(number, owner=_ABANDONED)

    def unacknowledged(self) -> list[Entry]:
        """Return recent pending or mined entries without a key whose outcome no caller received, newest first."""
        since = time.time() - RESUME_WINDOW_SECONDS
        states = (TxState.SENT, TxState.MINED, TxState.FINAL)
        found = self._select("state IN (?, ?, ?) AND key IS NULL AND owner != 'told' AND created > ?", *states, since)
        return [entry for entry in reversed(found) if not entry.is_canceled and self._is_abandoned(entry)]

    def adopt_matching(self, call: ContractCall) -> Entry | None:
        """Take ownership of the newest unacknowledged entry with an identical call, if any."""
        what = (call.address, call.data, call.value)
        for entry in self.unacknowledged():
            if (entry.call.address, entry.call.data, entry.call.value) == what and self._take_over(entry):
                return entry
        return None

    def adopt_orphan(self, entry: Entry) -> bool:
        """Take ownership of an entry if its owner is gone, and return whether that succeeded."""
        return self._is_abandoned(entry) and self._take_over(entry)

    def _take_over(self, entry: Entry) -> bool:
        """Compare-and-swap the owner. Return False if another process won."""
        self._hold_owner_lock()
        with self._transaction() as db:
            changed = "UPDATE entries SET owner = ? WHERE number = ? AND owner = ?"
            return db.execute(changed, (self.owner, entry.number, entry.owner)).rowcount == 1

    def _is_abandoned(self, entry: Entry) -> bool:
        if entry.owner in (self.owner, _ACKNOWLEDGED):
            return False
        if entry.owner == _ABANDONED:
            return True
        lock = self._owner_lock(entry.owner)
        try:
            lock.acquire(timeout=0)
        except Timeout:
            return False
        lock.release()
        Path(lock.lock_file).unlink(missing_ok=True)
        return True

    def _hold_owner_lock(self) -> None:
        """Hold a lock file as proof of liveness. The OS releases it however the process exits."""
        # Without the mutex, a second thread would block forever on the first thread's file lock.
        with self._alive_mutex:
            if self._alive is None:
                lock = self._owner_lock(self.owner)
                lock.acquire()
                self._alive = lock
                weakref.finalize(self, _remove, lock)

    def _owner_lock(self, owner: str) -> FileLock:
        folder = private_directory(self._path.parent / "owners")
        return FileLock(folder / f"{owner}.lock", thread_local=False)

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            yield
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF in _CORRUPTION_CODES:
                raise OutboxCorruptError(
                    f"the outbox {self._path} is corrupt ({error})",
                    remedy="move the file away; it may list sent transactions, so check the account on chain first",
                ) from None
            raise OutboxUnusableError(
                f"cannot access the outbox {self._path} ({error})",
                remedy="keep the file; free some space, or check the disk and the directory's permissions",
            ) from None

    @contextmanager
    def _transaction(self, *, durable: bool = False) -> Iterator[sqlite3.Connection]:
        """Run a database transaction that survives a process crash, and with `durable` also a power failure."""
        with self._lock, self._translate_errors():
            self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            with transaction(self._db):
                yield self._db

    def _update(self, number: int, **columns: Any) -> Entry:
        with self._transaction() as db:
            return self._set(db, number, columns)

    def _set(self, db: sqlite3.Connection, number: int, columns: dict[str, Any]) -> Entry:
        columns["updated"] = time.time()
        assignments = ", ".join(f"{name} = ?" for name in columns)
        db.execute(f"UPDATE entries SET {assignments} WHERE number = ?", (*columns.values(), number))  # noqa: S608  column names are constants
        return self._read(db, "number = ?", number)[0]

    def _select(self, condition: str, *values: Any) -> list[Entry]:
        with self._lock, self._translate_errors():
            return self._read(self._db, condition, *values)

    def _read(self, db: sqlite3.Connection, condition: str, *values: Any) -> list[Entry]:
        query = f"SELECT * FROM entries WHERE {condition} ORDER BY number"  # noqa: S608  constant SQL
        rows = db.execute(query, values).fetchall()
        attempts = "SELECT * FROM offers WHERE entry = ? ORDER BY position"
        return [_entry(row, db.execute(attempts, (row["number"],)).fetchall()) for row in rows]


def _remove(lock: FileLock) -> None:
    Path(lock.lock_file).unlink(missing_ok=True)
    lock.release()


def _entry(row: sqlite3.Row, attempts: Sequence[sqlite3.Row]) -> Entry:
    return Entry(
        number=row["number"],
        key=row["key"],
        call=ContractCall(row["title"], row["target"], row["data"], int(row["value"]), row["gas"]),
        state=TxState(row["state"]),
        nonce=row["nonce"],
        attempts=tuple(
            TxAttempt(
                tx_hash=attempt["hash"],
                raw=attempt["raw"],
                fees=Fees(int(attempt["fee"]), None if attempt["tip"] is None else int(attempt["tip"])),
                cancels=bool(attempt["cancels"]),
            )
            for attempt in attempts
        ),
        reason=row["reason"],
        block=row["block"],
        block_hash=row["block_hash"],
        owner=row["owner"],
        created=row["created"],
        updated=row["updated"],
    )
