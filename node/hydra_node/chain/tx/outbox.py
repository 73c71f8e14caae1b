"""Every transaction of an account on disk, from the moment it is asked for until it is final.

    prepared -> simulated -> sent -> mined -> final
                    |          |  \\-> replaced
                    \\----------+---> failed, with the reason

A transaction is signed and written down before it leaves: a process that is killed at any moment and started again
finds what it may have sent, and sends those very bytes again, never other ones. SQLite keeps it; what must be durable
before the network sees it is synchronised to the disk.

An entry may have a key, the name its owner gave to what it wants done ("round-7-commit"). Asking again for the same key
finds the same entry, whatever became of the process that asked first. Without a key the same is true, for an hour, of a
call whose end nobody was told: whoever repeats it wants that one, not a second.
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

from hydra_node.chain.database import transaction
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

_LARGEST = 2**63 - 1
"""The largest number that SQLite holds."""

REMEMBERED_SECONDS = 3600.0
_TOLD = "told"
"""In the place of an owner: whoever asked for the transaction knows what became of it."""
_NOBODY = "nobody"
"""In the place of an owner: whoever asked for it gave up waiting."""


class OutboxCorruptError(HydraError):
    """The file of an account's transactions is no outbox, or no longer whole."""


class OutboxUnusableError(HydraError):
    """The file of an account's transactions cannot be read or written now."""


class NoSuchEntryError(HydraError):
    """There is no transaction of that number."""


_DAMAGE = (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


class TxState(StrEnum):
    """How far a transaction has come."""

    PREPARED = "prepared"
    SIMULATED = "simulated"
    SENT = "sent"
    MINED = "mined"
    FINAL = "final"
    REPLACED = "replaced"
    FAILED = "failed"

    @property
    def ended(self) -> bool:
        """Whether nothing changes any more."""
        return self in {TxState.FINAL, TxState.REPLACED, TxState.FAILED}


@dataclass(frozen=True, slots=True)
class Offer:
    """A signed transaction: one of those that compete for an entry's nonce. `cancels`: it does nothing instead."""

    tx_hash: bytes
    raw: bytes = field(repr=False)
    fees: Fees
    cancels: bool = False


@dataclass(frozen=True, slots=True)
class Entry:
    """A transaction and what became of it. Times are seconds since 1970; `block` is where it was mined."""

    number: int
    key: str | None
    call: ContractCall
    state: TxState
    nonce: int | None
    offers: tuple[Offer, ...]
    reason: str | None
    block: int | None
    block_hash: bytes | None
    owner: str
    created: float
    updated: float

    @property
    def is_cancelled(self) -> bool:
        """Whether its owner wants it no more. What was offered before may be mined all the same."""
        return any(offer.cancels for offer in self.offers)


class Outbox:
    """The transactions of one account on one chain, shared by the threads and processes that send from it.

    Raises `OutboxCorruptError` where the file is no outbox, `OutboxUnusableError` where the disk fails.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        private_directory(path.parent)
        self._lock = threading.Lock()
        self.owner = uuid.uuid4().hex
        self._alive: FileLock | None = None
        self._showing = threading.Lock()
        with self._named():
            self._db = sqlite3.connect(path, timeout=BUSY_SECONDS, isolation_level=None, check_same_thread=False)
            path.chmod(0o600)
            self._db.row_factory = sqlite3.Row
            self._db.execute("PRAGMA journal_mode = WAL")
            self._db.executescript(_SCHEMA)

    # --- what there is -----------------------------------------------------------------------------------------------

    def entry(self, number: int) -> Entry:
        """Raises `NoSuchEntryError`."""
        found = self._select("number = ?", number) if 0 < number <= _LARGEST else []
        if not found:
            raise NoSuchEntryError(f"there is no transaction number {number}", remedy="see: hydra-node tx list")
        return found[0]

    def entries(self) -> list[Entry]:
        """All of them, oldest first."""
        return self._select("1")

    def in_state(self, *states: TxState) -> list[Entry]:
        """Those in one of the states, oldest first."""
        return self._select(f"state IN ({', '.join('?' * len(states))})", *states)

    def by_key(self, key: str) -> Entry | None:
        """The entry of that key that has not failed."""
        found = self._select("key = ? AND state NOT IN ('failed', 'replaced')", key)
        return found[0] if found else None

    def by_nonce(self, nonce: int) -> list[Entry]:
        """The entries that were signed with that nonce."""
        return self._select("nonce = ?", nonce)

    # --- what happens to them ----------------------------------------------------------------------------------------

    def prepare(self, call: ContractCall, key: str | None = None) -> Entry:
        """Write down what is wanted; the entry of the same key, if there is one."""
        now = time.time()
        self._show_life()
        with self._change() as db:
            if key is not None:
                row = db.execute(
                    "SELECT number FROM entries WHERE key = ? AND state NOT IN ('failed', 'replaced')", (key,)
                ).fetchone()
                if row is not None:
                    number = row[0]
                    db.execute(
                        "UPDATE entries SET owner = ? WHERE number = ? AND state IN ('prepared', 'simulated')",
                        (self.owner, number),
                    )
                    return self._read(db, "number = ?", number)[0]
            what = (key, call.title, call.address, call.data, str(call.value), call.gas)
            cursor = db.execute(
                "INSERT INTO entries (key, title, target, data, value, gas, state, owner, created, updated) "
                "VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                (*what, TxState.PREPARED, self.owner, now, now),
            )
            return self._read(db, "number = ?", cursor.lastrowid)[0]

    def simulated(self, number: int, gas: int) -> Entry:
        """The newest state accepts it; `gas` is the limit to send it with."""
        return self._update(number, state=TxState.SIMULATED, gas=gas)

    def sign(self, number: int, nonce: int, offer: Offer) -> Entry:
        """Before it leaves: on the disk when this returns. A further offer competes with the earlier ones."""
        with self._change(durable=True) as db:
            (position,) = db.execute("SELECT COUNT(*) FROM offers WHERE entry = ?", (number,)).fetchone()
            fees = offer.fees
            db.execute(
                "INSERT INTO offers VALUES (?, ?, ?, ?, ?, ?, ?)",
                (
                    number,
                    position,
                    offer.tx_hash,
                    offer.raw,
                    str(fees.limit),
                    None if fees.tip is None else str(fees.tip),
                    offer.cancels,
                ),
            )
            return self._set(db, number, {"state": TxState.SENT, "nonce": nonce})

    def withdraw(self, number: int) -> Entry:
        """The chain certainly did not take it, its nonce being used: it may be signed anew."""
        with self._change() as db:
            db.execute("DELETE FROM offers WHERE entry = ?", (number,))
            return self._set(db, number, {"state": TxState.SIMULATED, "nonce": None})

    def mined(self, number: int, block: int, block_hash: bytes, *, final: bool) -> Entry:
        """It is in a block, with enough others above it or not."""
        state = TxState.FINAL if final else TxState.MINED
        return self._update(number, state=state, block=block, block_hash=block_hash)

    def unmined(self, number: int) -> Entry:
        """A reorganisation took its block away: it is only sent, as before."""
        return self._update(number, state=TxState.SENT, block=None, block_hash=None)

    def replaced(self, number: int, reason: str) -> Entry:
        """Another transaction took its nonce."""
        return self._update(number, state=TxState.REPLACED, reason=reason)

    def failed(self, number: int, reason: str, *, block: int | None = None) -> Entry:
        """It was refused, or was mined and failed (`block`)."""
        return self._update(number, state=TxState.FAILED, reason=reason, block=block)

    # --- who asked, and who knows ------------------------------------------------------------------------------------

    def told(self, number: int) -> None:
        """Whoever asked for the transaction knows what became of it."""
        self._update(number, owner=_TOLD)

    def left(self, number: int) -> None:
        """Whoever asked for the transaction waits no longer, and does not know what became of it."""
        self._update(number, owner=_NOBODY)

    def untold(self) -> list[Entry]:
        """What was sent lately and is mined or may yet be, and nobody knows that any more; the newest first."""
        since = time.time() - REMEMBERED_SECONDS
        states = (TxState.SENT, TxState.MINED, TxState.FINAL)
        found = self._select("state IN (?, ?, ?) AND key IS NULL AND owner != 'told' AND created > ?", *states, since)
        return [entry for entry in reversed(found) if not entry.is_cancelled and self._is_left(entry)]

    def take_up(self, call: ContractCall) -> Entry | None:
        """The newest untold entry of the very same call, which is this process's from now on."""
        what = (call.address, call.data, call.value)
        for entry in self.untold():
            if (entry.call.address, entry.call.data, entry.call.value) == what and self._take_over(entry):
                return entry
        return None

    def is_orphan(self, entry: Entry) -> bool:
        """Whether the process that owns the entry is gone; this one takes it over then."""
        return self._is_left(entry) and self._take_over(entry)

    def _take_over(self, entry: Entry) -> bool:
        """False where another process was faster."""
        self._show_life()
        with self._change() as db:
            changed = "UPDATE entries SET owner = ? WHERE number = ? AND owner = ?"
            return db.execute(changed, (self.owner, entry.number, entry.owner)).rowcount == 1

    def _is_left(self, entry: Entry) -> bool:
        if entry.owner in (self.owner, _TOLD):
            return False
        if entry.owner == _NOBODY:
            return True
        lock = self._owner_lock(entry.owner)
        try:
            lock.acquire(timeout=0)
        except Timeout:
            return False
        lock.release()
        Path(lock.lock_file).unlink(missing_ok=True)
        return True

    def _show_life(self) -> None:
        """Hold a lock as long as this process lives: the system lets go of it however the process ends."""
        # one thread at a time: a second one would wait for the first one's lock as long as the process lives
        with self._showing:
            if self._alive is None:
                lock = self._owner_lock(self.owner)
                lock.acquire()
                self._alive = lock
                weakref.finalize(self, _remove, lock)

    def _owner_lock(self, owner: str) -> FileLock:
        folder = private_directory(self._path.parent / "owners")
        return FileLock(folder / f"{owner}.lock", thread_local=False)

    # --- SQLite ------------------------------------------------------------------------------------------------------

    @contextmanager
    def _named(self) -> Iterator[None]:
        """What SQLite says, as errors that tell what to do."""
        try:
            yield
        except sqlite3.DatabaseError as error:
            if getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT) & 0xFF in _DAMAGE:
                raise OutboxCorruptError(
                    f"the transactions in {self._path} cannot be read ({error})",
                    remedy="move the file away; what it held may have been sent, so look at the account on chain first",
                ) from None
            raise OutboxUnusableError(
                f"the transactions in {self._path} cannot be read or written now ({error})",
                remedy="leave the file where it is; free some space, or see to the disk and the folder's permissions",
            ) from None

    @contextmanager
    def _change(self, *, durable: bool = False) -> Iterator[sqlite3.Connection]:
        """One transaction. It survives the end of the process in any case, and with `durable` that of the machine."""
        with self._lock, self._named():
            self._db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            with transaction(self._db):
                yield self._db

    def _update(self, number: int, **columns: Any) -> Entry:
        with self._change() as db:
            return self._set(db, number, columns)

    def _set(self, db: sqlite3.Connection, number: int, columns: dict[str, Any]) -> Entry:
        columns["updated"] = time.time()
        assignments = ", ".join(f"{name} = ?" for name in columns)
        db.execute(f"UPDATE entries SET {assignments} WHERE number = ?", (*columns.values(), number))  # noqa: S608  names are ours
        return self._read(db, "number = ?", number)[0]

    def _select(self, condition: str, *values: Any) -> list[Entry]:
        with self._lock, self._named():
            return self._read(self._db, condition, *values)

    def _read(self, db: sqlite3.Connection, condition: str, *values: Any) -> list[Entry]:
        query = f"SELECT * FROM entries WHERE {condition} ORDER BY number"  # noqa: S608  conditions are ours
        rows = db.execute(query, values).fetchall()
        offers = "SELECT * FROM offers WHERE entry = ? ORDER BY position"
        return [_entry(row, db.execute(offers, (row["number"],)).fetchall()) for row in rows]


def _remove(lock: FileLock) -> None:
    Path(lock.lock_file).unlink(missing_ok=True)
    lock.release()


def _entry(row: sqlite3.Row, offers: Sequence[sqlite3.Row]) -> Entry:
    return Entry(
        number=row["number"],
        key=row["key"],
        call=ContractCall(row["title"], row["target"], row["data"], int(row["value"]), row["gas"]),
        state=TxState(row["state"]),
        nonce=row["nonce"],
        offers=tuple(
            Offer(
                tx_hash=offer["hash"],
                raw=offer["raw"],
                fees=Fees(int(offer["fee"]), None if offer["tip"] is None else int(offer["tip"])),
                cancels=bool(offer["cancels"]),
            )
            for offer in offers
        ),
        reason=row["reason"],
        block=row["block"],
        block_hash=row["block_hash"],
        owner=row["owner"],
        created=row["created"],
        updated=row["updated"],
    )
