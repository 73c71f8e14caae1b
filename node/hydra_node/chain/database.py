"""Shared SQLite helpers."""

import sqlite3
import time
from collections.abc import Iterator
from contextlib import contextmanager

_RETRY_SECONDS = 0.01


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
    try:
        yield db
    except BaseException:
        # SQLite has already rolled back on a full disk, and a second ROLLBACK would mask that error.
        if db.in_transaction:
            db.execute("ROLLBACK")
        raise
    db.execute("COMMIT")
