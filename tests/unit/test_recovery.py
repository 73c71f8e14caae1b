"""Unattended work outlasts failures that pass, says why once, and still ends on any other error."""

import asyncio
import errno
import sqlite3
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, MagicMock

import pytest

from hydra_node.chain.rpc.errors import RpcUnavailableError
from hydra_node.chain.tx.transactions import NonceTakenError, TransactionReplacedError
from hydra_node.errors import HydraError
from hydra_node.events import Event
from hydra_node.ipfs.errors import ContentNotFoundError, StorageError
from hydra_node.session import recovery
from hydra_node.session.recovery import Recovery

NO_SPACE = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(autouse=True)
def slept(monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """The pauses so far, which take no time and are the only thing that moves the clock."""
    pauses: list[float] = []
    monkeypatch.setattr(recovery, "asyncio", SimpleNamespace(sleep=AsyncMock(side_effect=pauses.append)))
    monkeypatch.setattr(recovery, "time", SimpleNamespace(monotonic=lambda: sum(pauses)))
    return pauses


def explained(origin: Exception) -> HydraError:
    error = HydraError("in other words")
    error.__cause__ = origin
    return error


@pytest.mark.parametrize(
    ("failure", "kind"),
    [
        (RpcUnavailableError("no answer"), "chain_unavailable"),
        (ContentNotFoundError("no provider"), "delayed"),
        (NonceTakenError("another sender"), "delayed"),
        (explained(sqlite3.OperationalError("database is locked")), "delayed"),
        (ExceptionGroup("tasks", [explained(NO_SPACE)]), "disk_full"),
    ],
)
async def test_a_long_outage_is_waited_out_and_reported_once(
    failure: Exception, kind: str, tmp_path: Path, slept: list[float]
) -> None:
    reported: list[Event] = []

    async def work() -> str:
        if sum(slept) < 3 * recovery.QUIET_SECONDS:
            raise failure.with_traceback(None)
        return "done"

    assert await Recovery(tmp_path, reported.append).run(work) == "done"
    assert [each.kind for each in reported] == [kind]


@pytest.mark.parametrize(
    "failure", [HydraError("no stake"), TransactionReplacedError("canceled"), KeyError(), asyncio.CancelledError()]
)
async def test_any_other_error_ends_the_work_even_on_a_full_disk(
    failure: BaseException, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(recovery, "is_disk_full", MagicMock(side_effect=[True, False]))
    with pytest.raises(type(failure)):
        await Recovery(tmp_path, print).run(AsyncMock(side_effect=[failure, "done"]))


async def test_nothing_is_tried_until_a_full_disk_has_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_full = MagicMock(side_effect=[True] * 100 + [False])
    monkeypatch.setattr(recovery, "is_disk_full", is_full)
    work = AsyncMock(side_effect=[StorageError("its origin was lost on the way"), "done"])
    log_on_the_same_disk = MagicMock(side_effect=NO_SPACE)
    assert await Recovery(tmp_path, log_on_the_same_disk).run(work) == "done"
    assert is_full.call_count == 101
