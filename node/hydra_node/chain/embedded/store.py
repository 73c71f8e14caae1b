"""The key-value database in which py-evm keeps the embedded chain, stored in SQLite."""

import sqlite3
import threading
from pathlib import Path
from typing import Self

from eth.db.backends.base import BaseDB

from hydra_node.errors import HydraError
from hydra_node.system.database import open_database
from hydra_node.system.filesystem import private_directory

# SQLite keeps its small default cache. A large one would fill with history, which the operating system caches anyway.
_SCHEMA = """
CREATE TABLE IF NOT EXISTS entry (key BLOB PRIMARY KEY, value BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS used_block (number INTEGER PRIMARY KEY);
"""


class DatabaseUnusableError(HydraError):
    """The database of the embedded chain is damaged, is in use by another process, or belongs to another chain."""


class ChainDatabase(BaseDB):
    """The SQLite key-value store in which py-evm keeps the embedded chain's blocks and state. Thread-safe.

    A crash or a power cut loses exactly the writes since the last `commit`.
    """

    def __init__(self, db: sqlite3.Connection) -> None:
        self._db = db
        self._lock = threading.Lock()

    @classmethod
    def open(cls, directory: Path | None) -> Self:
        """Open and lock the chain's database in `directory`, or create one in memory if that is None.

        Raises:
            DatabaseUnusableError: The database is damaged, or another process has it open.
        """
        location = None if directory is None else private_directory(directory) / "chain.sqlite"
        try:
            db = open_database(location, [_SCHEMA], is_exclusive=True)
        except sqlite3.DatabaseError as error:
            raise DatabaseUnusableError(
                f"cannot open {location} ({error})", remedy="stop any chain that uses it, or choose another directory"
            ) from error
        db.isolation_level = "DEFERRED"  # so that a block's writes form one transaction
        return cls(db)

    def __getitem__(self, key: bytes) -> bytes:
        with self._lock:
            row = self._db.execute("SELECT value FROM entry WHERE key = ?", (key,)).fetchone()
        if row is None:
            raise KeyError(key)
        return bytes(row[0])

    def __setitem__(self, key: bytes, value: bytes) -> None:
        with self._lock:
            self._db.execute("INSERT OR REPLACE INTO entry VALUES (?, ?)", (key, value))

    def __delitem__(self, key: bytes) -> None:
        with self._lock:
            self._db.execute("DELETE FROM entry WHERE key = ?", (key,))

    def mark_used(self, number: int) -> None:
        """Record that the block with this `number` has transactions, so that searches can skip empty blocks."""
        with self._lock:
            self._db.execute("INSERT OR IGNORE INTO used_block VALUES (?)", (number,))

    def used_blocks(self, first: int, last: int) -> list[int]:
        """Return the numbers of the blocks from `first` to `last` inclusive that have transactions, in order."""
        with self._lock:
            rows = self._db.execute("SELECT number FROM used_block WHERE number BETWEEN ? AND ?", (first, last))
            return sorted(number for (number,) in rows)

    def commit(self) -> None:
        """Make all writes since the previous commit durable, atomically."""
        with self._lock:
            self._db.commit()

    def close(self) -> None:
        self._db.close()
