"""Database transactions are atomic."""

import sqlite3

import pytest

from hydra_node.chain.database import transaction


def test_full_disk_is_reported_and_rolled_back() -> None:
    db = sqlite3.connect(":memory:", isolation_level=None)
    db.execute("CREATE TABLE notes (text BLOB)")
    db.execute("PRAGMA max_page_count = 8")
    with pytest.raises(sqlite3.OperationalError, match="full"), transaction(db):
        for _ in range(100):
            db.execute("INSERT INTO notes VALUES (zeroblob(1000))")
    assert db.execute("SELECT count(*) FROM notes").fetchone() == (0,)
