"""Fill a review's database from the record of a collection, so that losing the database loses nothing."""

import json
import sqlite3
from collections.abc import Sequence

import msgspec

from hydra_node.collection.entries import Assessed, Decided, Voted
from hydra_node.collection.folder import Collection
from hydra_node.collection.review import recording
from hydra_node.collection.review.delivery import groups_of
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.votes import count_votes
from hydra_node.collection.state import Upload

_Pair = tuple[sqlite3.Row, Upload]
_SUBMISSION = "SELECT * FROM submissions WHERE submission = ?"


def index(ledger: ReviewLedger, collection: Collection, running: Sequence[int]) -> None:
    """Bring a review's database up to date with a collection. The record's decisions and votes replace its own.

    Args:
        ledger: The database. While a campaign runs, the chain's events add the submissions to it.
        collection: The collection.
        running: The IDs of its campaigns that have not ended. An upload that none of them may score is added even if
            the chain lacks it, and its items without a verdict count as kept.
    """
    terms = collection.terms
    with ledger.writing() as database:
        # The record is read inside the transaction, so that a decision cannot come between the two.
        state = collection.state
        rows = database.execute("SELECT * FROM submissions WHERE campaign = ?", (terms.campaign,)).fetchall()
        pairs = [(row, upload) for row in rows if (upload := recording.upload_of(state, row))]
        # The database may be newer than the collection, if that has come from a backup.
        absent = [(row["submission"],) for row in rows if row["is_stored"] and not recording.upload_of(state, row)]
        database.executemany("UPDATE submissions SET is_stored = 0, needs_no_score = 0 WHERE submission = ?", absent)
        pairs = _without_stand_ins(database, terms.campaign, pairs)
        known = {upload.number for _, upload in pairs}
        missing = (each for each in collection.uploads() if each.number not in known and not each.withdrawn)
        pairs += [(_insert(database, terms.campaign, each), each) for each in missing if _needs_no_score(each, running)]
        for row, upload in pairs:
            submission, is_over = row["submission"], _needs_no_score(upload, running)
            if upload.withdrawn:
                _forget(database, submission)
                continue
            if not row["is_stored"]:
                groups = (json.dumps(groups_of(terms.columns, each)) if each else None for each in upload.rows)
                update = "UPDATE items SET groups = ?2 WHERE submission = ?3 AND item = ?1"
                database.executemany(update, [(*each, submission) for each in enumerate(groups)])
            if not row["is_stored"] or is_over > row["needs_no_score"]:
                update = "UPDATE submissions SET is_stored = 1, needs_no_score = ? WHERE submission = ?"
                database.execute(update, (is_over, submission))
            if upload.assessed and upload.assessed != recording.findings(database, row, upload):
                _add_findings(database, submission, upload.assessed)
            if upload.decided and upload.decided != recording.decisions(database, row, upload):
                _set_decisions(database, submission, upload.decided)
            if upload.voted and upload.voted != recording.votes(database, row, upload):
                _set_votes(database, terms.campaign, submission, upload.voted)


def _needs_no_score(upload: Upload, running: Sequence[int]) -> bool:
    return upload.is_carried_over or not upload.awaits_result(running)


def _without_stand_ins(database: sqlite3.Connection, campaign: int, pairs: list[_Pair]) -> list[_Pair]:
    """Delete the row that an upload had while no chain knew it, once a later campaign has taken the upload."""
    submitted = {upload.number for row, upload in pairs if row["submission"] != upload.own_id(campaign)}
    outdated = {upload.own_id(campaign) for _, upload in pairs if upload.number in submitted}
    outdated &= {row["submission"] for row, _ in pairs}
    database.executemany("DELETE FROM submissions WHERE submission = ?", zip(outdated))
    return [(row, upload) for row, upload in pairs if row["submission"] not in outdated]


def _insert(database: sqlite3.Connection, campaign: int, upload: Upload) -> sqlite3.Row:
    received, submitted = upload.received, upload.submitted
    submission = upload.own_id(campaign)
    if submitted and not database.execute(_SUBMISSION, (submitted.submission,)).fetchone():
        submission = submitted.submission
    invitation = submitted.invitation if submitted else received.contributor
    columns = "campaign, submission, contributor, invitation, payload, commitment"
    values = (received.contributor, invitation, received.payload, bytes.fromhex(received.commitment))
    database.execute(f"REPLACE INTO submissions ({columns}) VALUES (?, ?, ?, ?, ?, ?)", (campaign, submission, *values))
    positions = ((campaign, submission, item) for item in range(received.items))
    database.executemany("INSERT INTO items (campaign, submission, item) VALUES (?, ?, ?)", positions)
    row: sqlite3.Row = database.execute(_SUBMISSION, (submission,)).fetchone()
    return row


def _forget(database: sqlite3.Connection, submission: int) -> None:
    """Mark a submission as withdrawn, and delete what the database repeats of its content."""
    database.execute("UPDATE submissions SET is_withdrawn = 1 WHERE submission = ? AND NOT is_withdrawn", (submission,))
    has_content = "coalesce(corrections, groups) NOT NULL"
    update = f"UPDATE items SET corrections = NULL, groups = NULL WHERE submission = ? AND {has_content}"
    database.execute(update, (submission,))


def _add_findings(database: sqlite3.Connection, submission: int, assessed: Assessed) -> None:
    """Fill in the findings that the database lacks. Each program writes its own once, so none can be outdated."""
    update = """UPDATE submissions SET is_checked = max(is_checked, ?1), paid_wei = coalesce(paid_wei, ?2),
        rejection = iif(paid_wei IS NULL AND (?2 NOT NULL OR NOT is_checked), ?3, rejection) WHERE submission = ?4"""
    database.execute(update, (assessed.is_checked, assessed.paid_wei, assessed.rejection, submission))
    columns = ", ".join(f"{name} = coalesce({name}, ?)" for name in recording.FINDINGS)
    rows = [(*msgspec.structs.astuple(each), submission, item) for item, each in enumerate(assessed.items)]
    database.executemany(f"UPDATE items SET {columns} WHERE submission = ? AND item = ?", rows)


def _set_decisions(database: sqlite3.Connection, submission: int, decided: Decided) -> None:
    update = "UPDATE submissions SET drop_all = ?, is_reviewed = 1 WHERE submission = ?"
    database.execute(update, (decided.drop_all, submission))
    database.execute("UPDATE items SET decision = NULL, corrections = NULL WHERE submission = ?", (submission,))
    rows = [
        (each.verdict, msgspec.json.encode(each.corrections) if each.corrections else None, submission, each.item)
        for each in decided.items
    ]
    database.executemany("UPDATE items SET decision = ?, corrections = ? WHERE submission = ? AND item = ?", rows)


def _set_votes(database: sqlite3.Connection, campaign: int, submission: int, voted: Voted) -> None:
    database.execute(f"DELETE FROM votes WHERE submission = ? AND {recording.COUNTED}", (submission,))
    insert = "REPLACE INTO votes (campaign, submission, item, listener, verdict) VALUES (?, ?, ?, ?, ?)"
    rows = [(campaign, submission, each.item, each.listener, each.verdict) for each in voted.votes]
    database.executemany(insert, rows)
    count_votes(database, [submission])
