"""The one way to open Hydra's SQLite files, which threads and processes share, and which outlive a release.

A file's `user_version` counts the migrations that it has had. Opening it runs the rest, and refuses a file that has had
more than this release knows. Files from before there were versions count none, so the first migration of each schema
creates only what is missing.
"""

import logging
import sqlite3
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from hydra_node.errors import NewerFormatError
from hydra_node.system import filesystem

_BUSY_SECONDS = 30.0
_RETRY_SECONDS = 0.01

_log = logging.getLogger(__name__)


def open_database(
    path: Path | None, migrations: Sequence[str], *, is_cache: bool = False, is_exclusive: bool = False
) -> sqlite3.Connection:
    """Open or create a SQLite file, and bring it up to date. The connection is in autocommit mode.

    Args:
        path: The file, or None for a database in memory.
        migrations: The SQL scripts that build the schema, oldest first. A released one must never change.
        is_cache: Whether a power cut may undo the last transactions, which makes them cheaper.
        is_exclusive: Whether to lock out other connections, and to fail at once if there is one.

    Raises:
        NewerFormatError: A later release has written the file. It is unchanged.
        sqlite3.Error: The file is damaged, locked or cannot be written. A migration that fails changes nothing.
    """
    timeout = 0 if is_exclusive else _BUSY_SECONDS
    db = sqlite3.connect(path or ":memory:", timeout=timeout, isolation_level=None, check_same_thread=False)
    try:
        db.execute(f"PRAGMA locking_mode = {'EXCLUSIVE' if is_exclusive else 'NORMAL'}")
        db.execute("PRAGMA secure_delete = ON")  # or a withdrawn text would stay in the file's free space
        db.execute("PRAGMA fullfsync = ON")  # on macOS, a plain fsync leaves the data in the drive's cache
        db.execute(f"PRAGMA synchronous = {'NORMAL' if is_cache else 'FULL'}")
        is_current = not _pending(db, path, migrations)
        enable_wal(db)
        if not is_current:
            with transaction(db):
                # Asked again, since another process may have migrated the file meanwhile.
                for statement in _statements("\n".join(_pending(db, path, migrations))):
                    db.execute(statement)
                db.execute(f"PRAGMA user_version = {len(migrations)}")
        db.execute("PRAGMA foreign_keys = ON")
    except sqlite3.Error, NewerFormatError:
        db.close()  # or Windows would let nobody delete or move a corrupt file
        raise
    return db


def _pending(db: sqlite3.Connection, path: Path | None, migrations: Sequence[str]) -> Sequence[str]:
    [version] = db.execute("PRAGMA user_version").fetchone()
    if version > len(migrations):
        raise NewerFormatError.of(path)
    return migrations[version:]


def _statements(script: str) -> Iterator[str]:
    """Divide a script into its statements, because `executescript` would commit the transaction around it."""
    statement = ""
    for line in script.splitlines(keepends=True):
        statement += line
        if sqlite3.complete_statement(statement):
            yield statement
            statement = ""
    yield statement


def is_corruption(error: Exception) -> bool:
    """Return whether an error shows that a database's file is damaged, and not merely busy or out of space."""
    if not isinstance(error, sqlite3.DatabaseError) or isinstance(error, sqlite3.ProgrammingError):
        return False
    code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_CORRUPT)  # text that is not UTF-8 has no code
    return code & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def is_damaged(path: Path) -> bool:
    """Return whether the SQLite file at `path` is damaged, which takes reading all of it.

    Raises sqlite3.Error if that cannot be told, as when another process has locked the file.
    """
    try:
        with closing(sqlite3.connect(path, timeout=_BUSY_SECONDS)) as db:
            return bool(db.execute("PRAGMA quick_check(1)").fetchone() != ("ok",))
    except sqlite3.DatabaseError as error:
        if is_corruption(error):
            return True
        raise


def discard_if_damaged(path: Path) -> bool:
    """Delete a damaged SQLite file, so that its next user begins a new one, and return whether it was damaged."""
    if not (path.exists() and is_damaged(path)):
        return False
    _log.warning("%s is damaged, and is made anew", path)
    for suffix in ("-wal", "-shm", ""):  # in this order, or a crash would leave the log to the new file
        filesystem.remove(path.with_name(path.name + suffix))
    return True


def copy(path: Path, target: Path) -> None:
    """Write a consistent copy of a SQLite file, which other processes may be changing, to `target`."""
    with closing(sqlite3.connect(path, timeout=_BUSY_SECONDS)) as source, closing(sqlite3.connect(target)) as db:
        source.backup(db)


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
