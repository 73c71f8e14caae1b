"""Keeps unattended work going through temporary failures: an outage of the chain or of a peer, and a full disk.

Every role derives its state from the chain and from files that survive a crash, so after such a failure it can simply
start again. There is no limit on the attempts. The contracts' deadlines are the only ones that end a job.
"""

import asyncio
import contextlib
import errno
import logging
import math
import shutil
import sqlite3
import time
from collections.abc import Awaitable, Callable, Iterator
from enum import Enum, auto
from pathlib import Path

from hydra_node.chain.events.rollbacks import ChainReplacedError, HostRestoredError
from hydra_node.chain.rpc.errors import RpcError, RpcUnavailableError
from hydra_node.chain.tx.transactions import NonceTakenError
from hydra_node.errors import HydraError
from hydra_node.events import Listener, Notice, Topic
from hydra_node.ipfs.errors import (
    BlockNotFoundError,
    ContentNotFoundError,
    CorruptBlockError,
    StorageError,
    StorageUnavailableError,
)
from hydra_node.p2p.tasks import first_error
from hydra_node.tasks.retries import RetryRule

MIN_FREE_BYTES = 16 * 2**20
"""The space below which a disk counts as full."""
FIRST_PAUSE_SECONDS = 1.0
MAX_PAUSE_SECONDS = 8.0
QUIET_SECONDS = 600.0
"""Failures of one cause belong to the same outage, and are reported once, unless they are this far apart."""

_NO_SPACE = (errno.ENOSPC, errno.EDQUOT)
_CHAIN_OUTAGES = (RpcUnavailableError, RpcError)
_MISSING_CONTENT = (ContentNotFoundError, BlockNotFoundError, CorruptBlockError, StorageUnavailableError)

_log = logging.getLogger(__name__)


class Cause(Enum):
    """The kind of a temporary failure, after which work is tried again instead of being given up."""

    FULL_DISK = auto()
    CHAIN = auto()
    PEERS = auto()
    """The work needs a file that none of the peers that are online can provide."""
    CONTENTION = auto()
    """A lock or a database is busy or being rebuilt, or another machine with the same wallet has taken a nonce."""


_full_disks: dict[Path, dict[Cause, float]] = {}


def transient_cause(error: BaseException) -> Cause | None:
    """Return which kind of temporary failure an error is, such as a full disk, or None if a retry would not help."""
    from hydra_node.chain.events.store import DamagedStoreError
    from hydra_node.chain.tx.sender import AccountBusyError

    origins = list(_origins(error))
    if any(map(_is_lack_of_space, origins)):
        return Cause.FULL_DISK
    if isinstance(error, _CHAIN_OUTAGES):
        return Cause.CHAIN
    if isinstance(error, _MISSING_CONTENT):
        return Cause.PEERS
    is_database_busy = any(isinstance(each, sqlite3.OperationalError) for each in origins)
    if is_database_busy or isinstance(error, AccountBusyError | NonceTakenError | DamagedStoreError):
        return Cause.CONTENTION
    return None


def _origins(error: BaseException | None) -> Iterator[BaseException]:
    """Yield an error and those that it explains in other words."""
    while error is not None:
        yield error
        error = error.__cause__ or (error.__context__ if error.__suppress_context__ else None)


def _is_lack_of_space(error: BaseException) -> bool:
    if isinstance(error, sqlite3.Error):
        return getattr(error, "sqlite_errorcode", None) == sqlite3.SQLITE_FULL
    return isinstance(error, OSError) and error.errno in _NO_SPACE


def is_disk_full(folder: Path) -> bool:
    """Return whether the disk that holds `folder` has less than 16 MiB free.

    It is False if the folder does not exist.
    """
    try:
        return shutil.disk_usage(folder).free < MIN_FREE_BYTES
    except FileNotFoundError:
        return False


async def retry_after_restore[T](work: Callable[[], Awaitable[T]]) -> T:
    """Run `work` and return its result. Start it over whenever a hosted network's chain is restored from a backup.

    Such a restore undoes transactions, so whatever `work` has read from the chain may be false. If the host
    has replaced its chain, ChainReplacedError is raised instead.
    """
    while True:
        try:
            return await work()
        except* ChainReplacedError as replaced:
            raise first_error(replaced) from None
        except* HostRestoredError:
            _log.warning("the host has restored an older backup; beginning again from its chain")


class Recovery:
    """Retries a role's work after temporary failures, such as an outage of the chain, a missing file or a full disk.

    A role's tasks share one instance, so that each outage is reported once.

    Args:
        folder: The role's data directory, whose disk is checked for space.
        report: Receives a `Notice` when the role begins to wait.
        waits_for_peers: Whether missing content counts as temporary. The files of a job that ended long ago may never
            return.
        before_retry: Called in a thread before work is repeated. It raises if the work no longer makes sense.
    """

    def __init__(
        self,
        folder: Path,
        report: Listener,
        *,
        waits_for_peers: bool = True,
        before_retry: Callable[[], None] | None = None,
    ) -> None:
        self._before_retry = before_retry
        self._folder = folder
        self._report = report
        self._waits_for_peers = waits_for_peers
        self._failed_at: dict[Cause, float] = {}

    async def run[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Call `work` until it succeeds, with a growing pause after each temporary failure, and return its result.

        `work` must be safe to repeat. Any other error is raised.
        """
        rule, failures = RetryRule(FIRST_PAUSE_SECONDS, MAX_PAUSE_SECONDS), 0
        while True:
            try:
                if self._before_retry and self._failed_at:
                    await asyncio.to_thread(self._before_retry)
                return await work()
            except Exception as error:  # noqa: BLE001  `note` raises all others
                cause = self.note(error)
            failures += 1
            await self.wait(cause, rule.pause(failures))  # outside the handler, whose traceback may hold a model

    def note(self, error: Exception) -> Cause:
        """Classify an error: return its cause if it is temporary, and otherwise raise it again.

        The user is told of a temporary failure, unless one with the same cause has occurred recently.
        """
        first = first_error(error)
        cause = transient_cause(first)
        # Not every error of a full disk says so, such as one that has crossed from the block store's server.
        is_of_storage = any(isinstance(each, OSError | sqlite3.Error | StorageError) for each in _origins(first))
        if is_of_storage and is_disk_full(self._folder):
            cause = Cause.FULL_DISK
        if cause is None or (cause is Cause.PEERS and not self._waits_for_peers):
            raise error

        _log.debug("waiting after a failure", exc_info=error)
        self._report_once(cause, first.what if isinstance(first, HydraError) else str(first))
        return cause

    async def watch_disk(self) -> None:
        """Check the free disk space at intervals until canceled, and tell the user when the disk is full.

        This covers work that only stalls on a full disk, and raises no error.
        """
        while True:
            await asyncio.sleep(MAX_PAUSE_SECONDS)
            if is_disk_full(self._folder):
                self._report_once(Cause.FULL_DISK, str(self._folder))

    def _report_once(self, cause: Cause, what: str) -> None:
        # A process has several of these objects, and all of them run into the same full disk.
        failed_at = _full_disks.setdefault(self._folder, {}) if cause is Cause.FULL_DISK else self._failed_at
        now = time.monotonic()
        if now - failed_at.get(cause, -math.inf) > QUIET_SECONDS:
            with contextlib.suppress(OSError):  # the listener may write to the same full disk
                self._report(self._describe(cause, what))
        failed_at[cause] = now

    async def wait(self, cause: Cause, pause: float = MAX_PAUSE_SECONDS) -> None:
        """Wait `pause` seconds before a retry.

        If the `cause` was a full disk, also wait until the disk has room again.
        """
        await asyncio.sleep(pause)
        while cause is Cause.FULL_DISK and is_disk_full(self._folder):
            self._report_once(cause, str(self._folder))
            await asyncio.sleep(FIRST_PAUSE_SECONDS)

    def _describe(self, cause: Cause, what: str) -> Notice:
        if cause is Cause.FULL_DISK:
            return Notice(f"the disk is full ({what}); free some space, and work goes on by itself", Topic.DISK_FULL)
        if cause is Cause.CHAIN:
            return Notice(f"chain unavailable: {what}; waiting for it", Topic.CHAIN_UNAVAILABLE)
        return Notice(f"{what}; trying again until it works", Topic.DELAYED)
