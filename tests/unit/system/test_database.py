"""Databases are migrated in order, and their transactions are atomic."""

import sqlite3
import threading
from contextlib import closing
from pathlib import Path

import pytest

from hydra_node.chain.embedded.store import ChainDatabase
from hydra_node.errors import NewerFormatError
from hydra_node.system.database import enable_wal, open_database, transaction

FIRST = "CREATE TABLE IF NOT EXISTS notes (text);"
SECOND = "ALTER TABLE notes ADD author DEFAULT 'a;b';\nUPDATE notes SET text = upper(text);"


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


def notes(path, *migrations):
    with closing(open_database(path, migrations)) as db:
        return db.execute("SELECT * FROM notes").fetchall()


@pytest.fixture
def unversioned(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as db:
        db.executescript(f"{FIRST} INSERT INTO notes VALUES ('old')")
    return tmp_path / "db"


def test_each_migration_runs_once(unversioned):
    assert notes(unversioned, FIRST, SECOND) == notes(unversioned, FIRST, SECOND) == [("OLD", "a;b")]


def test_a_failed_migration_changes_nothing(unversioned):
    with pytest.raises(sqlite3.OperationalError):
        notes(unversioned, FIRST, SECOND, "DROP TABLE missing;")
    assert notes(unversioned, FIRST) == [("old",)]


def test_a_newer_file_is_refused_and_unchanged(unversioned):
    notes(unversioned, FIRST, SECOND)
    before = unversioned.read_bytes()
    with pytest.raises(NewerFormatError, match="later release"):
        notes(unversioned, FIRST)
    assert unversioned.read_bytes() == before


def test_the_chain_flushes_the_drive_as_every_database_does(tmp_path):
    with closing(ChainDatabase.open(tmp_path)) as chain:
        assert [chain._db.execute(f"PRAGMA {name}").fetchone()[0] for name in ("fullfsync", "synchronous")] == [1, 2]
