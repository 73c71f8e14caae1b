"""SQLite files that several threads and processes share."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

_BUSY_SECONDS = 30.0
_RETRY_SECONDS = 0.01


def open_database(path: Path | None, schema: str) -> sqlite3.Connection:
    """Open a file, or a database in memory, and run the script that creates its tables."""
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
    """Switch to write-ahead logging, retrying for the busy timeout, which SQLite does not apply to this statement."""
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
    """Run the block in one write transaction. `db` must have `isolation_level=None`."""
    db.execute("BEGIN IMMEDIATE")
    with db:
        yield db
