"""Database transactions are atomic."""

import sqlite3
import threading
from pathlib import Path

import pytest

from hydra_node.chain.database import enable_wal, transaction


def test_full_disk_is_reported_and_rolled_back() -> None:
    db = sqlite3.connect(":memory:", isolation_level=None)
    db.execute("CREATE TABLE notes (text BLOB)")
    db.execute("PRAGMA max_page_count = 8")
    with pytest.raises(sqlite3.OperationalError, match="full"), transaction(db):
        for _ in range(100):
            db.execute("INSERT INTO notes VALUES (zeroblob(1000))")
    assert db.execute("SELECT count(*) FROM notes").fetchone() == (0,)


def test_a_database_opens_while_another_process_creates_it(tmp_path: Path) -> None:
    first, second = (sqlite3.connect(tmp_path / "db", isolation_level=None, check_same_thread=False) for _ in range(2))
    first.execute("BEGIN IMMEDIATE")
    commit = threading.Timer(0.2, first.execute, ["ROLLBACK"])
    commit.start()
    enable_wal(second)
    commit.join()
    assert second.execute("PRAGMA journal_mode").fetchone() == ("wal",)
