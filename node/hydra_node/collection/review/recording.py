"""Write what a review's database holds about a submission into the record of its collection.

On a host, the record is what lasts, and the database is an index of it; see `indexing`. A decision or a vote is
therefore recorded inside the transaction that makes it, so that nothing is acknowledged that the record lacks.
"""

import sqlite3
from collections.abc import Callable, Iterable, Sequence

import msgspec

from hydra_node.collection.entries import Assessed, ClipVote, Decided, Decision, Entry, ItemFindings, Submitted, Voted
from hydra_node.collection.folder import Collection
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.datasets.campaign_manifest import Correction

FINDINGS = ItemFindings.__struct_fields__
"""The columns of the table `items` that programs fill."""
COUNTED = "verdict NOT NULL AND verdict != 'skip'"
"""The SQL condition that selects the rows of the table `votes` that are votes, and no assignments or skips."""

Describe = Callable[[sqlite3.Connection, sqlite3.Row, Upload], Entry]
"""Makes an entry about an upload from the database, given the upload's row in the table `submissions`."""


def upload_of(state: CollectionState, submission: sqlite3.Row) -> Upload | None:
    """Return the upload that a row of the table `submissions` stands for, if the collection has it."""
    commitment = submission["commitment"]
    return state.with_commitment(submission["contributor"], commitment) if commitment else None


def decisions(database: sqlite3.Connection, submission: sqlite3.Row, upload: Upload) -> Decided:
    """Return the sponsor's decisions about a submission as an entry of its collection."""
    query = """SELECT item, decision, coalesce(corrections, '[]') FROM items
        WHERE submission = ? AND coalesce(decision, corrections) NOT NULL ORDER BY item"""
    found = tuple(
        Decision(item, verdict, msgspec.json.decode(corrections, type=tuple[Correction, ...]))
        for item, verdict, corrections in database.execute(query, (submission["submission"],))
    )
    return Decided(upload=upload.number, items=found, drop_all=submission["drop_all"])


def votes(database: sqlite3.Connection, submission: sqlite3.Row, upload: Upload) -> Voted:
    """Return the votes on a submission's recordings as an entry of its collection."""
    query = f"SELECT item, listener, verdict FROM votes WHERE submission = ? AND {COUNTED} ORDER BY item, listener"
    found = tuple(ClipVote(*row) for row in database.execute(query, (submission["submission"],)))
    return Voted(upload=upload.number, votes=found)


def findings(database: sqlite3.Connection, submission: sqlite3.Row, upload: Upload) -> Assessed:
    """Return what validators and the searches of texts have found about a submission, as an entry of its collection."""
    query = f"SELECT {', '.join(FINDINGS)} FROM items WHERE submission = ? ORDER BY item"
    return Assessed(
        upload=upload.number,
        items=tuple(ItemFindings(*row) for row in database.execute(query, (submission["submission"],))),
        is_checked=bool(submission["is_checked"]),
        rejection=submission["rejection"],
        paid_wei=submission["paid_wei"],
    )


def record_change(
    ledger: ReviewLedger, database: sqlite3.Connection, submissions: Iterable[int], describe: Describe
) -> None:
    """Record the `decisions` or `votes` that the open transaction of `database` has changed for these submissions.

    A submission that no collection has is skipped.
    """
    collections = ledger.collections or ledger.bought
    for submission in submissions:
        row = database.execute("SELECT * FROM submissions WHERE submission = ?", (submission,)).fetchone()
        if collection := collections and collections.get(row["campaign"]):
            _record(collection, [row], lambda row, upload: [describe(database, row, upload)])


def record_news(ledger: ReviewLedger, collection: Collection, *, has_votes: bool = False) -> None:
    """Record what only the database knows so far: the chain's IDs and withdrawals, and the findings of programs.

    Decisions that were made before the collection had their upload are recorded too, and so are such votes if the
    database `has_votes` at first hand. Call `indexing.index` first, or older findings would replace newer ones.
    """

    def news(row: sqlite3.Row, upload: Upload) -> list[Entry]:
        entries: list[Entry] = []
        if upload.submitted is None and row["submission"] != upload.own_id(campaign):
            entries.append(Submitted(upload=upload.number, submission=row["submission"], invitation=row["invitation"]))
        assessed = findings(database, row, upload)
        if assessed != upload.assessed and (assessed.is_checked or assessed.paid_wei):
            entries.append(assessed)
        if upload.decided is None and row["is_reviewed"]:
            entries.append(decisions(database, row, upload))
        if upload.voted is None and has_votes and row["voted_at"]:
            entries.append(votes(database, row, upload))
        return entries

    campaign = collection.terms.campaign
    with ledger.writing() as database:
        rows = database.execute("SELECT * FROM submissions WHERE campaign = ?", (campaign,)).fetchall()
        _record(collection, rows, news)
    state = collection.state
    revoked = (upload_of(state, row) for row in rows if row["is_withdrawn"])
    if numbers := [each.number for each in revoked if each and not each.withdrawn]:
        collection.withdraw(numbers)


def _record(
    collection: Collection, rows: Sequence[sqlite3.Row], entries: Callable[[sqlite3.Row, Upload], Sequence[Entry]]
) -> None:
    def decide(state: CollectionState) -> list[Entry]:
        pairs = ((row, upload_of(state, row)) for row in rows)
        return [entry for row, upload in pairs if upload and not upload.withdrawn for entry in entries(row, upload)]

    collection.record(decide)
