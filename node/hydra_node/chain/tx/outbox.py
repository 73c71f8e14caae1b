"""The durable transaction outbox of one account, stored in SQLite.

    sent <-> mined -> final, failed or replaced

An entry is a call together with its nonce, and exists from the moment at which the call is signed. It is fsynced before
it is broadcast. No method removes an entry, changes its nonce or leaves one of the last three states.

An entry may have an idempotency key ("round-7-commit"), which finds it from any process. An entry without a key belongs
to the caller that waits for it. If that caller stops before it has the outcome, the entry is *interrupted*, and an
identical call takes it over.
"""

from __future__ import annotations

import sqlite3
import threading
import uuid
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
SCHEMA_VERSION = 2
_SCHEMA = """
CREATE TABLE IF NOT EXISTS entries (
    number INTEGER PRIMARY KEY AUTOINCREMENT,
    key TEXT, title TEXT NOT NULL, target TEXT, data BLOB NOT NULL, value TEXT NOT NULL, gas INTEGER NOT NULL,
    state TEXT NOT NULL, nonce INTEGER NOT NULL, reason TEXT, block INTEGER, owner TEXT, created REAL NOT NULL
);
CREATE UNIQUE INDEX IF NOT EXISTS keys ON entries (key) WHERE state NOT IN ('failed', 'replaced');
CREATE INDEX IF NOT EXISTS states ON entries (state);
CREATE INDEX IF NOT EXISTS nonces ON entries (nonce);
CREATE INDEX IF NOT EXISTS unreported ON entries (number) WHERE owner IS NOT NULL;
CREATE TABLE IF NOT EXISTS attempts (
    entry INTEGER NOT NULL REFERENCES entries (number), hash BLOB NOT NULL, raw BLOB NOT NULL,
    fee TEXT NOT NULL, tip TEXT, signed_at REAL NOT NULL, signed_block INTEGER NOT NULL, cancels INTEGER NOT NULL
);
CREATE INDEX IF NOT EXISTS attempts_by_entry ON attempts (entry);
"""

_MAX_SQLITE_INTEGER = 2**63 - 1
_UNSETTLED = "state IN ('sent', 'mined')"


class OutboxCorruptError(HydraError):
    """The outbox database is corrupt."""


class OutboxUnusableError(HydraError):
    """The outbox database is temporarily inaccessible."""


class NoSuchEntryError(HydraError):
    """The outbox has no entry with this number."""


_CORRUPTION_CODES = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class TxState(StrEnum):
    """The lifecycle state of a transaction."""

    SENT = "sent"
    MINED = "mined"
    FINAL = "final"
    REPLACED = "replaced"
    FAILED = "failed"

    @property
    def has_failed(self) -> bool:
        """Whether the call has had no effect and never will."""
        return self in {TxState.REPLACED, TxState.FAILED}


@dataclass(frozen=True, slots=True)
class TxAttempt:
    """One of the signed transactions that share an entry's nonce.

    `signed_at` is in Unix seconds, `signed_block` was the head at that time, and `cancels` marks a no-op replacement.
    """

    tx_hash: bytes
    raw: bytes = field(repr=False)
    fees: Fees
    signed_at: float
    signed_block: int
    cancels: bool = False


@dataclass(frozen=True, slots=True)
class Entry:
    """A signed call and its status.

    `reason` says why it has failed or is delayed, `block` is where its nonce was used, and `created` is in Unix
    seconds. `owner` is None if it has a key or its outcome has been reported.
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
    created: float

    @property
    def latest(self) -> TxAttempt:
        return self.attempts[-1]


class Outbox:
    """The transactions of one account on one chain, shared across threads and processes.

    Any method may raise `OutboxCorruptError` or `OutboxUnusableError`. Queries return the oldest entry first.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        private_directory(path.parent)
        self._lock = threading.Lock()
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

    def unsettled(self) -> list[Entry]:
        """Return the entries whose state can still change."""
        return self._select(_UNSETTLED)

    def last_block(self) -> int:
        """Return the highest block in which a transaction was seen, or 0."""
        with self._lock, self._translate_errors():
            return int(self._db.execute("SELECT MAX(block) FROM entries").fetchone()[0] or 0)

    def by_key(self, key: str) -> Entry | None:
        """Return the entry with this idempotency key, unless it failed or was replaced."""
        found = self._select("key = ? AND state NOT IN ('failed', 'replaced')", key)
        return found[0] if found else None

    def by_nonce(self, nonce: int) -> list[Entry]:
        return self._select("nonce = ?", nonce)

    def interrupted(self, call: ContractCall | None = None) -> list[Entry]:
        """Return the entries whose owner is gone; with `call`, those that equal it apart from the gas limit.

        The caller must hold the account lock, because two concurrent probes would take each other for the owner.
        """
        if call is None:
            owned = self._select("owner IS NOT NULL")
        else:
            same_call = "owner IS NOT NULL AND title = ? AND target IS ? AND data = ? AND value = ?"
            owned = self._select(same_call, call.title, call.address, call.data, str(call.value))
        left = [entry for entry in owned if entry.owner is not None and not self._is_present(entry.owner)]
        # Read again, because an owner may have received its outcome just before it left.
        return [entry for entry in left if self.entry(entry.number).owner is not None]

    def add(self, call: ContractCall, key: str | None, owner: str, nonce: int, attempt: TxAttempt) -> Entry:
        """Fsync a newly signed call. This must happen before it is broadcast."""
        what = (call.title, call.address, call.data, str(call.value), call.gas)
        with self._transaction(durable=True) as db:
            number = db.execute(
                "INSERT INTO entries (key, title, target, data, value, gas, state, nonce, owner, created) "
                "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (key, *what, TxState.SENT, nonce, owner if key is None else None, attempt.signed_at),
            ).lastrowid
            assert number is not None
            _insert_attempt(db, number, attempt)
        return self.entry(number)

    def add_attempt(self, number: int, attempt: TxAttempt) -> None:
        """Fsync a signed replacement. This must happen before it is broadcast."""
        with self._transaction(durable=True) as db:
            _insert_attempt(db, number, attempt)

    def set_state(self, number: int, state: TxState, block: int | None, reason: str | None = None) -> None:
        """Record what the chain shows, unless the entry is already settled."""
        update = f"UPDATE entries SET state = ?, block = ?, reason = ? WHERE number = ? AND {_UNSETTLED}"  # noqa: S608
        with self._transaction() as db:
            db.execute(update, (state, block, reason, number))

    def set_reason(self, number: int, reason: str) -> None:
        """Record why an unsettled entry is delayed."""
        update = f"UPDATE entries SET reason = ? WHERE number = ? AND {_UNSETTLED}"  # noqa: S608
        with self._transaction() as db:
            db.execute(update, (reason, number))

    def set_owner(self, number: int, owner: str) -> None:
        with self._transaction() as db:
            db.execute("UPDATE entries SET owner = ? WHERE number = ?", (owner, number))

    def mark_reported(self, numbers: Sequence[int]) -> None:
        """Record that the caller has the outcome of these entries, so that an identical call is a new one."""
        with self._transaction() as db:
            db.executemany("UPDATE entries SET owner = NULL WHERE number = ?", [(number,) for number in numbers])

    @contextmanager
    def new_owner(self) -> Iterator[str]:
        """Yield an owner that is present while the block runs. Its proof is a lock file, which a crash releases too."""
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

    def _select(self, condition: str, *values: Any) -> list[Entry]:
        query = f"SELECT * FROM entries WHERE {condition} ORDER BY number"  # noqa: S608  constant SQL
        attempts = "SELECT * FROM attempts WHERE entry = ? ORDER BY rowid"
        with self._lock, self._translate_errors():
            rows = self._db.execute(query, values).fetchall()
            return [_entry(row, self._db.execute(attempts, (row["number"],)).fetchall()) for row in rows]


def _insert_attempt(db: sqlite3.Connection, number: int, attempt: TxAttempt) -> None:
    fee = str(attempt.fees.limit)
    tip = None if attempt.fees.tip is None else str(attempt.fees.tip)
    db.execute(
        "INSERT INTO attempts VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
        (number, attempt.tx_hash, attempt.raw, fee, tip, attempt.signed_at, attempt.signed_block, attempt.cancels),
    )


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
                signed_at=attempt["signed_at"],
                signed_block=attempt["signed_block"],
                cancels=bool(attempt["cancels"]),
            )
            for attempt in attempts
        ),
        reason=row["reason"],
        block=row["block"],
        owner=row["owner"],
        created=row["created"],
    )
