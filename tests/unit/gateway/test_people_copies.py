"""People's links and keys survive damage to either of their two files, and a backup's people merge into a home's."""

import contextlib
import errno
import hashlib
import sqlite3
import stat
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hydra_node.chain.wallet.keystore import Wallet
from hydra_node.errors import HydraError, NewerFormatError
from hydra_node.gateway.people import copies
from hydra_node.gateway.people.store import PeopleStore, Person, PersonState
from hydra_node.system import filesystem

FILES = ("people.sqlite", "people.copy.json")
DAMAGES: dict[str, Callable[[Path], object]] = {
    "missing": Path.unlink,
    "empty": lambda file: file.write_bytes(b""),
    "cut short": lambda file: file.write_bytes(file.read_bytes()[: file.stat().st_size // 2]),
    "zeroed": lambda file: file.write_bytes(bytes(file.stat().st_size)),
    "a wrong byte in a name": lambda file: file.write_bytes(file.read_bytes().replace(b"Ada", b"Adb")),
    "a wrong byte in a column": lambda file: file.write_bytes(file.read_bytes().replace(b"account", b"accoumt")),
}


def store_in(folder: Path) -> PeopleStore:
    """Open the people as another process would."""
    folder.mkdir(exist_ok=True)
    with PeopleStore.opened(folder / FILES[0]) as book:
        return book


def fill(folder: Path) -> list[Person]:
    book = store_in(folder)
    ada, eve, _ = (book.join(name, 1, 9) for name in ("Ada", "Eve", "李"))
    book.replace_link(ada)
    book.set_state([eve], PersonState.REMOVED)
    return book.everybody()


def back_up(book: PeopleStore, folder: Path) -> PeopleStore:
    folder.mkdir()
    book.copy_to(folder / FILES[0])
    assert {each.name for each in folder.iterdir()} == set(FILES)
    return store_in(folder)


@pytest.mark.parametrize("damage", DAMAGES)
@pytest.mark.parametrize("order", [FILES, FILES[::-1]], ids=FILES)
def test_either_file_is_written_again_from_the_other(tmp_path: Path, order: tuple[str, str], damage: str) -> None:
    people = fill(tmp_path)
    for name in order:
        DAMAGES[damage](tmp_path / name)
        book = store_in(tmp_path)
        assert [book.with_secret(each.secret) for each in people] == book.everybody() == people


@pytest.mark.parametrize("name", FILES)
def test_the_page_and_a_command_agree_after_damage_while_the_page_runs(tmp_path: Path, name: str) -> None:
    page, [ada, *_] = store_in(tmp_path), fill(tmp_path)
    assert page.with_secret(ada.secret) == ada
    DAMAGES["cut short"](tmp_path / name)
    new_ada = store_in(tmp_path).replace_link(ada)
    assert page.with_secret(ada.secret) is None
    DAMAGES["missing"](tmp_path / name)
    bo = page.join("Bo", 1, 9)
    assert [store_in(tmp_path).with_secret(each.secret) for each in (ada, new_ada, bo)] == [None, new_ada, bo]


@pytest.mark.parametrize("name", FILES)
def test_an_older_version_of_one_file_undoes_nothing(tmp_path: Path, name: str) -> None:
    book = store_in(tmp_path)
    ada = book.join("Ada", 1, 9)
    older = (tmp_path / name).read_bytes()
    book.set_state([book.replace_link(ada), book.join("Bo", 1, 9)], PersonState.REMOVED)
    people = book.everybody()
    (tmp_path / name).write_bytes(older)
    assert store_in(tmp_path).everybody() == people


@pytest.mark.parametrize("damage", ["empty", "zeroed", "cut short"])
def test_the_loss_of_both_files_is_reported_and_nothing_is_overwritten(tmp_path: Path, damage: str) -> None:
    fill(tmp_path)
    for name in FILES:
        DAMAGES[damage](tmp_path / name)
    before = [(tmp_path / name).read_bytes() for name in FILES]
    with pytest.raises(HydraError, match="no usable copy"):
        store_in(tmp_path)
    assert [(tmp_path / name).read_bytes() for name in FILES] == before


def test_a_full_disk_refuses_a_change_and_links_go_on_working(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    people = fill(tmp_path)
    DAMAGES["zeroed"](tmp_path / FILES[0])
    monkeypatch.setattr(filesystem, "write_private", fail)
    book = store_in(tmp_path)
    with pytest.raises(HydraError, match="cannot save"):
        book.join("Bo", 1, 9)
    assert book.everybody() == people


def test_a_database_of_0_6_0_opens_and_gets_its_copy(tmp_path: Path) -> None:
    key, secret = b"k" * 32, "5" * 32
    row = (1, "Ada", "confirmed", 1, Wallet.from_key(key).address, key, secret)
    with contextlib.closing(sqlite3.connect(tmp_path / FILES[0])) as db, db:
        db.execute("""CREATE TABLE people (number INTEGER PRIMARY KEY, name TEXT, state TEXT, invitation INTEGER,
            account TEXT, key BLOB, secret TEXT, secret_hash BLOB UNIQUE, folded_name TEXT UNIQUE,
            consented_at TEXT)""")
        rest = (hashlib.sha256(secret.encode()).digest(), "ada", "2026-12-01 10:00:00")
        db.execute("INSERT INTO people VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)", row + rest)
    ada = Person(1, "Ada", PersonState.CONFIRMED, *row[3:])
    assert store_in(tmp_path).with_secret(secret) == ada
    DAMAGES["missing"](tmp_path / FILES[0])
    assert store_in(tmp_path).with_secret(secret) == ada


def test_a_later_format_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as later:
        later.setattr(copies, "FORMAT", copies.FORMAT + 1)
        fill(tmp_path)
    with pytest.raises(NewerFormatError):
        store_in(tmp_path)


def test_simultaneous_changes_are_all_kept(tmp_path: Path) -> None:
    books = [store_in(tmp_path), store_in(tmp_path)]
    with ThreadPoolExecutor(4) as pool:
        joined = list(pool.map(lambda index: books[index % 2].join(f"P{index}", 1, 12), range(12)))
    assert store_in(tmp_path).everybody() == sorted(joined, key=lambda each: each.number)
    assert sorted(each.number for each in joined) == list(range(1, 13))


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no modes")
def test_only_the_owner_can_read_the_files(tmp_path: Path) -> None:
    fill(tmp_path)
    assert [stat.S_IMODE((tmp_path / name).stat().st_mode) for name in FILES] == [0o600, 0o600]


def test_an_older_backup_undoes_no_removal_and_no_replaced_link(tmp_path: Path) -> None:
    home = store_in(tmp_path / "home")
    ada, eve = home.join("Ada", 1, 9), home.join("Eve", 1, 9)
    home.set_state([ada, eve], PersonState.CONFIRMED)
    backup = back_up(home, tmp_path / "backup")
    home.replace_link(ada)
    home.set_state([eve], PersonState.REMOVED)
    home.join("Bo", 1, 9)
    people = home.everybody()
    home.merge(backup)
    assert store_in(tmp_path / "home").everybody() == people


def test_a_newer_backup_adds_its_people_removals_and_links(tmp_path: Path) -> None:
    """The home was restored from an older backup, and has gone its own way since."""
    lost = store_in(tmp_path / "lost")
    ada, eve, mal = (lost.join(name, 1, 9) for name in ("Ada", "Eve", "Mal"))
    home = back_up(lost, tmp_path / "home")
    home.set_state([mal], PersonState.REMOVED)
    other_bo = home.join("bo", 1, 9)
    new_ada, bo, cy = lost.replace_link(ada), lost.join("Bo", 1, 9), lost.join("Cy", 1, 9)
    lost.set_state([eve], PersonState.REMOVED)
    lost.set_state([mal], PersonState.CONFIRMED)
    for _ in range(2):
        home.merge(lost)
        assert [each.name for each in home.everybody()] == ["Ada", "Eve", "Mal", "bo", "Cy", "Bo 2"]
    assert [home.with_secret(each.secret) for each in (ada, new_ada, other_bo, cy)] == [None, new_ada, other_bo, cy]
    assert home.named("Bo 2").key == bo.key and home.with_secret(bo.secret) == home.named("6")
    assert home.named("Eve").state is home.named("Mal").state is PersonState.REMOVED
