"""Keep the table of a host's people in two files, since their links and keys cannot be computed again.

One file is an SQLite database, and the other is JSON with a checksum. A change replaces the JSON file first, and counts
from then on. Whoever finds one file damaged, missing or behind writes it again from the other.

The page and the organizer's commands are separate processes. None of them keeps a file open, or it would go on using
one that another has replaced. Each holds the table in memory, and reads it again when the checksum has changed.
"""

import contextlib
import hashlib
import logging
import sqlite3
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import msgspec
from filelock import FileLock
from msgspec.structs import astuple, replace

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError, NewerFormatError
from hydra_node.system import filesystem
from hydra_node.system.database import is_corruption, open_database, transaction

FORMAT = 1
COPY_SUFFIX = ".copy.json"
_MIGRATIONS = [
    """CREATE TABLE IF NOT EXISTS people (
    number INTEGER PRIMARY KEY, name TEXT, state TEXT, invitation INTEGER, account TEXT, key BLOB, secret TEXT,
    secret_hash BLOB UNIQUE, folded_name TEXT UNIQUE, consented_at TEXT DEFAULT CURRENT_TIMESTAMP
);""",
    """ALTER TABLE people ADD COLUMN state_changed_at REAL DEFAULT 0;
ALTER TABLE people ADD COLUMN link_changed_at REAL DEFAULT 0;""",
]
_HEAD_BYTES = 80  # of the JSON file, which begins with its checksum

_log = logging.getLogger(__name__)


class PersonRow(msgspec.Struct, frozen=True):
    """All that a host stores about one person. The times of changes are Unix times, or 0 if there has been none."""

    number: int
    name: str
    state: str
    invitation: int
    account: str
    key: bytes
    secret: str
    secret_hash: bytes
    folded_name: str
    consented_at: str
    state_changed_at: float = 0.0
    link_changed_at: float = 0.0

    def __repr__(self) -> str:
        return f"PersonRow({self.number})"  # the other fields must not reach a log


class _Copy(msgspec.Struct):
    sha256: str
    format: int
    people: msgspec.Raw


_COLUMNS = ", ".join(PersonRow.__struct_fields__)


def hash_secret(secret: str) -> bytes:
    """Return the hash by which a link's secret is looked up, so that the time of a search tells nothing about it."""
    return hashlib.sha256(secret.encode(errors="replace")).digest()


def time_after(earlier: float) -> float:
    """Return the Unix time for a change that follows one at `earlier`, even if the clock has been set back."""
    return max(time.time(), earlier + 0.001)


class PeopleFiles:
    """The two files with a host's people: the database at `file`, and its copy beside it. Any thread may use them.

    Raises:
        HydraError: Neither file can be read.
        NewerFormatError: A later release has written one of them.
    """

    def __init__(self, file: Path) -> None:
        self._database = file
        self._copy = file.with_suffix(COPY_SUFFIX)
        self._known: tuple[bytes, Sequence[PersonRow]] = (b"", ())  # the head of the copy, and the rows
        with self._locked():
            self._mend()

    def rows(self) -> Sequence[PersonRow]:
        """Return the current rows, which are the same object until they change.

        Unless a file is damaged, this does not wait for a change that is being written. Every request calls it.
        """
        if self._head() != self._known[0]:
            if found := self._read_copy():
                self._known = found
                return found[1]
            with self._locked():
                return self._mend()
        return self._known[1]

    @contextlib.contextmanager
    def changing(self) -> Iterator[list[PersonRow]]:
        """Yield the rows for one thread of one process to change, and then write them to both files durably."""
        with self._locked():
            rows = list(self._mend())
            yield rows
            _write(self._database, rows)

    def copy_to(self, file: Path) -> None:
        """Write the current rows to a new database at `file`, and to its copy."""
        with self._locked():
            _write(file, self._mend())

    @contextlib.contextmanager
    def _locked(self) -> Iterator[None]:
        try:
            # A new lock each time, so that it also keeps out this process's other threads.
            with FileLock(self._database.with_suffix(".lock"), poll_interval=0.005):
                yield
        except (OSError, sqlite3.Error) as error:
            raise HydraError(f"the host cannot save this ({error})", remedy="free some disk space on it") from error

    def _mend(self) -> Sequence[PersonRow]:
        """Return the rows, and write the files again unless both hold exactly those. The caller has the lock."""
        copy = self._read_copy()
        copied = copy[1] if copy else self._known[1] or None
        try:
            stored = self._read_database()
        except sqlite3.OperationalError as error:  # such as a full disk
            if copied is None:
                raise
            _log.warning("cannot read %s (%s), so only its copy is used", self._database, error)
            self._known = (self._head(), copied)
            return copied
        if copied is None:
            self._require_whole(stored)
        rows = _reconcile(copied or (), stored or ())
        if copy is None or not list(copy[1]) == stored == rows:
            if rows and (stored is None or (copy is None and self._copy.exists())):
                _log.warning("restoring %s from its other copy", self._database if stored is None else self._copy)
            try:
                if stored is None:
                    for suffix in ("-wal", "-shm", ""):
                        filesystem.remove(Path(f"{self._database}{suffix}"))
                _write(self._database, rows)
            except (OSError, sqlite3.Error) as error:
                _log.warning("cannot keep the people twice in %s: %s", self._database.parent, error)
        self._known = (self._head(), rows)
        return rows

    def _require_whole(self, stored: Sequence[PersonRow] | None) -> None:
        """Raise HydraError unless the database can do without its copy. Starting afresh would hide the loss."""
        is_new = not self._copy.exists() and _is_empty(self._database)
        if not is_new and (stored is None or not all(map(_is_intact, stored))):
            remedy = f"move the files {self._database.with_suffix('.*')} elsewhere, and restore a backup"
            raise HydraError(f"{self._database} is damaged, and has no usable copy", remedy=remedy)

    def _head(self) -> bytes:
        try:
            with filesystem.open_shared(self._copy) as file:
                return file.read(_HEAD_BYTES)
        except FileNotFoundError:
            return b""

    def _read_copy(self) -> tuple[bytes, Sequence[PersonRow]] | None:
        """Return the head and the rows of the JSON file, or None if it is missing or damaged."""
        try:
            data = filesystem.read_shared(self._copy)
            copy = msgspec.json.decode(data, type=_Copy)
        except FileNotFoundError, msgspec.DecodeError, RecursionError, UnicodeDecodeError:
            return None
        if copy.sha256 != _checksum(copy.format, bytes(copy.people)):
            return None
        if copy.format > FORMAT:
            raise NewerFormatError.of(self._copy)
        return data[:_HEAD_BYTES], msgspec.json.decode(copy.people, type=list[PersonRow])

    def _read_database(self) -> list[PersonRow] | None:
        """Return the rows of the database, or None if it is missing or damaged."""
        if _is_empty(self._database):
            return None
        try:
            with contextlib.closing(open_database(self._database, _MIGRATIONS)) as db:
                if db.execute("PRAGMA integrity_check").fetchall() != [("ok",)]:
                    return None
                found = db.execute(f"SELECT {_COLUMNS} FROM people ORDER BY number").fetchall()  # noqa: S608
            named = [dict(zip(PersonRow.__struct_fields__, each, strict=True)) for each in found]
            return msgspec.convert(named, list[PersonRow], builtin_types=[bytes])
        except msgspec.ValidationError, UnicodeDecodeError:
            return None
        except NewerFormatError:
            if self._read_copy():  # a later release would have changed that too, so the version itself is damaged
                return None
            raise
        except sqlite3.Error as error:
            # A wrong byte in the schema or the header shows as a missing column, or as a file that is read-only.
            if is_corruption(error) or error.sqlite_errorcode in (sqlite3.SQLITE_ERROR, sqlite3.SQLITE_READONLY):
                return None
            raise


def _reconcile(copied: Sequence[PersonRow], stored: Sequence[PersonRow]) -> list[PersonRow]:
    """Return the rows of the JSON file, with what only the database has, as when an older JSON file was put back."""
    rows = {each.number: each for each in copied}
    accounts = {each.account for each in copied}
    for row in stored:
        known = rows.get(row.number)
        if known is None and row.account not in accounts and (not copied or _is_intact(row)):
            rows[row.number] = row
        elif known and known != row and row.account == known.account and _is_intact(row):
            rows[row.number] = with_later_changes(known, row)
    return [rows[number] for number in sorted(rows)]


def with_later_changes(row: PersonRow, other: PersonRow) -> PersonRow:
    """Return a person's row with the state and the link of their `other` row, each if it has changed later."""
    if other.state_changed_at > row.state_changed_at:
        row = replace(row, state=other.state, state_changed_at=other.state_changed_at)
    if other.link_changed_at > row.link_changed_at:
        row = replace(row, secret=other.secret, secret_hash=other.secret_hash, link_changed_at=other.link_changed_at)
    return row


def _is_intact(row: PersonRow) -> bool:
    """Return whether a row's secret and key are undamaged. SQLite does not notice a wrong byte within a value."""
    return row.secret_hash == hash_secret(row.secret) and Wallet.from_key(row.key).address == row.account


def _is_empty(file: Path) -> bool:
    return not file.exists() or file.stat().st_size == 0


def _checksum(version: int, people: bytes) -> str:
    return hashlib.sha256(b"%d %b" % (version, people)).hexdigest()


def _encode(rows: Sequence[PersonRow]) -> bytes:
    people = msgspec.json.encode(rows)
    return msgspec.json.encode(_Copy(_checksum(FORMAT, people), FORMAT, msgspec.Raw(people)))


def _write(file: Path, rows: Sequence[PersonRow]) -> None:
    filesystem.write_private(file.with_suffix(COPY_SUFFIX), _encode(rows))
    file.touch(mode=0o600)  # it holds private keys, and SQLite would create it readable for other users
    insert = f"INSERT INTO people ({_COLUMNS}) VALUES ({', '.join('?' * len(PersonRow.__struct_fields__))})"  # noqa: S608
    with contextlib.closing(open_database(file, _MIGRATIONS)) as db, transaction(db):
        db.execute("DELETE FROM people")
        db.executemany(insert, map(astuple, rows))
