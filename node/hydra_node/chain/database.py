"""Helpers for the SQLite files that several threads and processes share, such as the outbox and the event store."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_BUSY_SECONDS = 30.0
_RETRY_SECONDS = 0.01


def open_database(path: Path | None, schema: str) -> sqlite3.Connection:
    """Open a SQLite file for use by several threads and processes, and run the SQL script `schema` on it.

    The connection is in autocommit mode, with write-ahead logging. If `path` is None, the database is in memory.
    """
    db = sqlite3.connect(path or ":memory:", timeout=_BUSY_SECONDS, isolation_level=None, check_same_thread=False)
    try:
        db.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync leaves the data in the drive's cache
        enable_wal(db)
        db.executescript(schema)
    except sqlite3.Error:
        db.close()  # or Windows would let nobody delete or move a corrupt file
        raise
    return db


def is_corruption(error: Exception) -> bool:
    """Return whether an error shows that a database's file is damaged, and not merely busy or out of space."""
    if not isinstance(error, sqlite3.DatabaseError) or isinstance(error, sqlite3.ProgrammingError):
        return False
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)  # text that is not UTF-8 has no code
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def enable_wal(db: sqlite3.Connection) -> None:
    """Switch a SQLite database to write-ahead logging, retrying while another process has it locked.

    SQLite does not apply its busy timeout to this statement, so processes that open a new file at once would fail.
    """
    deadline = time.monotonic() + db.execute("PRAGMA busy_timeout").fetchone()[0] / 1000
    while True:
        try:
            db.execute("PRAGMA journal_mode = WAL")
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith("SQLITE_BUSY") or time.monotonic() > deadline:
                raise
            time.sleep(_RETRY_SECONDS)
        else:
            return


@contextmanager
def transaction(db: sqlite3.Connection) -> Iterator[sqlite3.Connection]:
    """Run the block in one SQLite write transaction, which an exception rolls back. `db` must be in autocommit mode."""
    # A plain BEGIN takes the write lock only at the first write, and can then fail at once if another process has
    # written meanwhile.
    db.execute("BEGIN IMMEDIATE")
    with db:
        yield db
