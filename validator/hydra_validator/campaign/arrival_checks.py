"""Score a campaign's submissions provisionally as they arrive, and keep the results for the sponsor's review.

This has two purposes. People can review the campaign while it is open, and the slow work is in the `FeatureStore` by
the time that the campaign closes. Nothing here decides pay, so a check that fails or lags only delays those two.

One sandbox holds the scorer, which remembers the submissions so far in order to find copies. A new sandbox must first
be given all of them again, which is fast, because it finds their features in the store.
"""

import asyncio
import json
import logging
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass

import msgspec

from hydra_node.protocol.campaigns.arrival_checks import CheckedSubmission
from hydra_node.session.recovery import Cause, transient_cause
from hydra_node.system import filesystem
from hydra_node.system.database import is_corruption, open_database
from hydra_node.system.filesystem import private_directory
from hydra_node.system.sandbox.process import SandboxFailedError
from hydra_validator.campaign.sandboxed import SandboxedScoring, StoredSubmission
from hydra_validator.committee.judge import Services
from hydra_validator.committee.retention import job_folder
from hydra_validator.watch import ChainMonitor

MIN_IDLE_SECONDS = 60.0
"""The least time for which an idle sandbox waits for another submission before it is closed."""
IDLE_FACTOR = 20
"""The extra seconds that an idle scoring sandbox stays open for each second that it has spent on catching up.

A new sandbox must reread all earlier submissions before it can score a new one. With this factor, rereading takes at
most 5% of the time.
"""
MAX_FAILURES = 3
"""How often a submission may crash the sandbox before it gets no provisional check."""
_REPLY_BYTES = 2**20  # a response ends with the check that exceeds this
_SCHEMA = """
CREATE TABLE IF NOT EXISTS checks (submission INTEGER PRIMARY KEY, cid TEXT NOT NULL, document BLOB NOT NULL);
"""

_log = logging.getLogger(__name__)


class CheckLog:
    """The provisional scores of one campaign's submissions, in a SQLite file that no sandbox can reach.

    All methods block. A damaged file is deleted, and `ArrivalChecker` then checks all submissions again.
    """

    def __init__(self, services: Services, campaign: int) -> None:
        self.path = job_folder(services, campaign) / "checks.sqlite"  # deleted together with the campaign's data

    def add(self, check: CheckedSubmission, cid: str) -> None:
        """Store the provisional score of a submission whose file has this `cid`, replacing any earlier one."""
        private_directory(self.path.parent)
        with self._deleting_if_damaged(), self._open() as database:
            database.execute("REPLACE INTO checks VALUES (?, ?, ?)", (check.id, cid, msgspec.msgpack.encode(check)))

    def payloads(self) -> dict[int, str]:
        """Return the CID of the file of each submission that has been checked, by the submission's ID.

        After a host restores a backup, an ID can belong to another file, which then needs a check of its own.
        """
        found: dict[int, str] = {}
        if self.path.exists():
            with self._deleting_if_damaged(), self._open() as database:
                found = dict(database.execute("SELECT submission, cid FROM checks"))
        return found

    def read(self, submissions: Sequence[int]) -> list[CheckedSubmission]:
        """Return the stored provisional scores of the submissions with these IDs, as many as fit in one response."""
        if not self.path.exists():
            return []
        found, size = [], 0
        query = "SELECT document FROM checks WHERE submission IN (SELECT value FROM json_each(?))"
        with self._deleting_if_damaged(), self._open() as database:
            for (document,) in database.execute(query, (json.dumps(submissions),)):
                found.append(msgspec.msgpack.decode(document, type=CheckedSubmission))
                size += len(document)
                if size > _REPLY_BYTES:
                    break
        return found

    def _open(self) -> closing[sqlite3.Connection]:
        return closing(open_database(self.path, [_SCHEMA], is_cache=True))

    @contextmanager
    def _deleting_if_damaged(self) -> Iterator[None]:
        try:
            yield
        except (sqlite3.Error, ValueError) as error:  # the latter for a score that cannot be decoded
            if isinstance(error, sqlite3.Error) and not is_corruption(error):
                raise
            _log.warning("%s is damaged, and is being made again: %s", self.path, error)
            for suffix in ("-wal", "-shm", ""):
                filesystem.remove(self.path.with_name(self.path.name + suffix))


@dataclass
class ArrivalChecker:
    """Scores each new submission of one campaign provisionally, in a sandbox, and writes the result to a `CheckLog`.

    Attributes:
        watch: The view of the chain, whose updates wake the checker.
        scoring: Starts the campaign's sandbox.
        log: Receives the results.
        arrived: Returns the submissions that this validator holds, in the order of their commitments.
        has_closed: Returns whether no further submission can arrive, so that an idle sandbox is of no more use.
        checked: The CID of each submission that has been checked, by ID. See `CheckLog.payloads`.
        failures: How often a sandbox has failed on the submission with each ID.
    """

    watch: ChainMonitor
    scoring: SandboxedScoring
    log: CheckLog
    arrived: Callable[[], list[StoredSubmission]]
    has_closed: Callable[[], bool]
    checked: dict[int, str]
    failures: Counter[int]

    def is_behind(self) -> bool:
        """Return whether a submission has arrived that has no provisional score yet."""
        self._notice_lost_log()
        return any(map(self._is_due, self.arrived()))

    async def catch_up(self) -> None:
        """Score submissions in a new sandbox, until none has arrived for a while or other work needs the memory.

        Raises:
            SandboxFailedError: The sandbox has failed. A submission is skipped once it has caused that a few times.
        """
        scheduler = self.scoring.scheduler
        seen: dict[int, str] = {}  # the contributor of each
        idle_seconds = MIN_IDLE_SECONDS

        def unseen() -> list[StoredSubmission]:
            arrived = (each for each in self.arrived() if each.id not in seen)
            return [each for each in arrived if self.failures[each.id] < MAX_FAILURES]

        def is_over() -> bool:
            return time.monotonic() > idle_until or scheduler.is_memory_wanted or self.has_closed()

        async with self.scoring.checking() as check:
            while waiting := unseen():
                # The sandbox would take what somebody gives after a withdrawal for a copy of what was withdrawn.
                have_withdrawn = {seen[each] for each in seen.keys() - {each.id for each in self.arrived()}}
                for submission in waiting:
                    if scheduler.is_memory_wanted or submission.contributor in have_withdrawn:
                        return
                    is_due, started = self._is_due(submission), time.monotonic()
                    try:
                        found = await check(submission, is_due)
                    except SandboxFailedError as error:
                        # A full disk is not the submission's fault, so it does not count against it.
                        self.failures[submission.id] += transient_cause(error) is not Cause.FULL_DISK
                        raise
                    seen[submission.id] = submission.contributor
                    if is_due:
                        await self._save(found, submission)
                    else:
                        idle_seconds += IDLE_FACTOR * (time.monotonic() - started)
                idle_until = time.monotonic() + idle_seconds
                await self.watch.until(lambda: is_over() or unseen())

    async def _save(self, found: CheckedSubmission, submission: StoredSubmission) -> None:
        self._notice_lost_log()
        await asyncio.to_thread(self.log.add, found, submission.cid)
        self.checked[submission.id] = submission.cid
        self._notice_lost_log()

    def _notice_lost_log(self) -> None:
        if self.checked and not self.log.path.exists():
            self.checked.clear()

    def _is_due(self, submission: StoredSubmission) -> bool:
        return self.checked.get(submission.id) != submission.cid and self.failures[submission.id] < MAX_FAILURES
