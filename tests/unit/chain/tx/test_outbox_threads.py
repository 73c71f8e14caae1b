"""Concurrent use of an outbox."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from hydra_node.chain.tx.outbox import Outbox
from tests.support.chain.outbox import add_entry
from tests.support.systems import has_mode

THREADS = 8


def test_concurrent_first_transactions_do_not_deadlock(tmp_path: Path) -> None:
    for number in range(10):
        outbox, together = Outbox(tmp_path / str(number) / "account.sqlite"), threading.Barrier(THREADS)

        def begin(place: int, outbox: Outbox = outbox, together: threading.Barrier = together) -> str:
            together.wait(30)
            with outbox.new_owner() as owner:
                return add_entry(outbox, place, key=f"{place}", owner=owner).key or ""

        with ThreadPoolExecutor(THREADS) as pool:
            assert sorted(pool.map(begin, range(THREADS))) == sorted(map(str, range(THREADS)))


def test_entry_reported_during_the_probe_is_not_interrupted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    outbox = Outbox(tmp_path / "account.sqlite")
    entry = add_entry(outbox, 0)
    assert outbox.interrupted() == [entry]

    def report_and_leave(_owner: str) -> bool:
        outbox.mark_reported([entry.number])
        return False

    monkeypatch.setattr(outbox, "_is_present", report_and_leave)
    assert outbox.interrupted() == []


def test_the_write_ahead_log_is_private(tmp_path: Path) -> None:
    outbox = Outbox(tmp_path / "account.sqlite")
    add_entry(outbox, 0)
    assert has_mode(tmp_path / "account.sqlite-wal", 0o600)
