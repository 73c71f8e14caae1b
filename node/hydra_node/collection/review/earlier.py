"""Read the checks, votes and decisions in the SQLite files in which Hydra 0.5 to 0.7 kept a network's reviews.

Reading changes none of the files. A sponsor's home has one for each network. In 0.6, a host's page has another, which
is the only one in a backup. That has the votes at first hand, and the sponsor's drops, but no corrections.
"""

import contextlib
import shutil
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from hydra_node.collection.entries import Assessed, ClipVote, Decided, Decision, Entry, ItemFindings, Voted
from hydra_node.collection.review.scores import with_scores
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.errors import HydraError
from hydra_node.protocol.campaigns.scores import Scores
from hydra_node.system import filesystem

_FINDINGS = ("advice", "anomaly", "clip", "score", "score_reason", "personal_data", "moderation")
_WHOLE_SUBMISSION = -1  # the index under which 0.5 keeps a decision about all items
_VERDICTS_OF_0_5 = {"drop": "other", "restore": "keep"}


class DamagedReviewError(HydraError):
    """The database of an earlier release's reviews cannot be read."""


class SubmissionName(NamedTuple):
    """A revealed submission of so many `items`. After a restore, a chain gave IDs again, so its ID is not enough."""

    submission: int
    contributor: str
    payload: str
    items: int


@dataclass
class OldReview:
    """What is known about a campaign's submissions, by their IDs. The entries have no upload's number yet."""

    assessed: dict[int, Assessed] = field(default_factory=dict)
    decided: dict[int, Decided] = field(default_factory=dict)
    voted: dict[int, Voted] = field(default_factory=dict)

    def add_database(self, file: Path, submissions: Sequence[SubmissionName]) -> None:
        """Add what a database knows about some submissions, in place of other decisions. Raises DamagedReviewError."""
        with copy_of(file, file.parent.parent) as copy, contextlib.closing(sqlite3.connect(copy)) as database:
            database.row_factory = sqlite3.Row
            try:
                tables = {row["name"] for row in database.execute("SELECT name FROM sqlite_master")}
                if "decisions" in tables:
                    _add_0_5(self, database, submissions)
                if "submissions" in tables:
                    _add_0_6(self, database, submissions)
            except (sqlite3.DatabaseError, msgspec.DecodeError, RecursionError) as error:
                remedy = "restore it from a backup, or delete it to go on without its decisions"
                raise DamagedReviewError(f"the review in {file} is damaged ({error})", remedy=remedy) from error

    def add_scores(self, submissions: Sequence[SubmissionName], scores: Scores) -> None:
        """Add the validators' final scores and pay, which replace their earlier checks."""
        scored = {each.id: each for each in scores.submissions}
        for each in submissions:
            found = self.assessed.get(each.submission) or Assessed(upload=0, items=(ItemFindings(),) * each.items)
            self.assessed[each.submission] = with_scores(found, scored.get(each.submission), scores.reasons)

    def is_rejected(self, submission: int) -> bool:
        """Return whether validators have seen a submission, and have accepted none of its items."""
        found = self.assessed.get(submission)
        if found is None:
            return False
        if found.paid_wei is not None:
            return not any(each.score for each in found.items)
        return bool(found.rejection) or all(each.advice for each in found.items)

    def entries(self, submission: int, upload: int) -> Iterator[Entry]:
        """Yield the entries about a submission, for the upload with this number."""
        for entry in (self.assessed.get(submission), self.decided.get(submission), self.voted.get(submission)):
            if entry:
                yield replace(entry, upload=upload)


def read_review(file: Path, submissions: Sequence[SubmissionName]) -> OldReview:
    """Return what a database knows about some submissions. Raises DamagedReviewError."""
    review = OldReview()
    review.add_database(file, submissions)
    return review


def forget(file: Path, payloads: Iterable[str]) -> None:
    """Erase what a database repeats of the content of the submissions with these CIDs, if the database exists.

    Raises:
        DamagedReviewError: The database cannot be changed.
    """
    chosen = "SELECT submission FROM submissions WHERE payload IN (SELECT value FROM json_each(?))"
    update = "UPDATE items SET corrections = NULL, groups = NULL WHERE coalesce(corrections, groups) NOT NULL"
    if not file.exists():
        return
    try:
        with contextlib.closing(sqlite3.connect(file, autocommit=True)) as database:
            database.execute("PRAGMA secure_delete = ON")
            if database.execute("SELECT 1 FROM sqlite_master WHERE name = 'items'").fetchall():
                database.execute(f"{update} AND submission IN ({chosen})", (msgspec.json.encode([*payloads]).decode(),))
    except sqlite3.DatabaseError as error:
        raise DamagedReviewError(f"the review in {file} is damaged ({error})", remedy="delete it") from error


@contextlib.contextmanager
def copy_of(database: Path, parent: Path) -> Iterator[Path]:
    """Yield a temporary copy of a SQLite file within `parent`, under the same name and with its write-ahead log."""
    with filesystem.scratch_folder(".hydra-", parent) as scratch:
        for name in (database.name, f"{database.name}-wal"):
            with contextlib.suppress(FileNotFoundError):
                shutil.copyfile(database.with_name(name), scratch / name)
        yield scratch / database.name


def _add_0_5(review: OldReview, database: sqlite3.Connection, submissions: Sequence[SubmissionName]) -> None:
    """Add a database that knows a submission by its campaign, and by its number within that."""
    verdicts = defaultdict[int, dict[int, str]](dict)
    query = "SELECT campaign << 32 | submission, item, decision FROM decisions ORDER BY item"
    for submission, item, decision in database.execute(query):
        verdicts[submission][item] = _VERDICTS_OF_0_5[decision]
    flags = defaultdict[tuple[int, int], dict[str, str]](dict)
    query = "SELECT campaign << 32 | submission, item, screen, flags FROM findings"
    for submission, item, screen, found in database.execute(query):
        flags[submission, item][screen] = found
    for upload in submissions:
        if decided := verdicts.get(upload.submission):
            whole = decided.pop(_WHOLE_SUBMISSION, "keep")
            decisions = tuple(Decision(item, verdict) for item, verdict in decided.items())
            drop_all = None if whole == "keep" else whole
            review.decided[upload.submission] = Decided(upload=0, items=decisions, drop_all=drop_all)
        screened = [flags.get((upload.submission, item), {}) for item in range(upload.items)]
        if any(screened):
            findings = tuple(msgspec.convert(each, ItemFindings) for each in screened)
            review.assessed[upload.submission] = Assessed(upload=0, items=findings)


def _add_0_6(review: OldReview, database: sqlite3.Connection, submissions: Sequence[SubmissionName]) -> None:
    """Add a database of 0.6 or 0.7."""
    query = "SELECT * FROM submissions WHERE (submission, contributor, payload) = (?, ?, ?)"
    for submission, contributor, payload, _ in submissions:
        row = database.execute(query, (submission, contributor, payload)).fetchone()
        if row is None:
            continue
        found = database.execute("SELECT * FROM items WHERE submission = ? ORDER BY item", (submission,)).fetchall()
        if row["is_checked"] or row["paid_wei"]:
            review.assessed[submission] = Assessed(
                upload=0,
                items=tuple(ItemFindings(**{name: each[name] for name in _FINDINGS}) for each in found),
                is_checked=bool(row["is_checked"]),
                rejection=row["rejection"],
                paid_wei=row["paid_wei"],
            )
        decisions = tuple(_decision(each) for each in found if each["decision"] or each["corrections"])
        if row["is_reviewed"] or decisions:
            review.decided[submission] = Decided(upload=0, items=decisions, drop_all=row["drop_all"])
        if row["voted_at"]:
            cast = "SELECT item, listener, verdict FROM votes WHERE submission = ? AND verdict != 'skip' ORDER BY 1, 2"
            votes = tuple(ClipVote(*each) for each in database.execute(cast, (submission,)))
            review.voted.setdefault(submission, Voted(upload=0, votes=votes))


def _decision(item: sqlite3.Row) -> Decision:
    corrections = msgspec.json.decode(item["corrections"] or "[]", type=tuple[Correction, ...])
    return Decision(item["item"], item["decision"], corrections)
