"""Assign a campaign's recordings (clips) to the people who check them by listening, and record their votes.

Such a *listener* uses the host's web page, and has at most one clip at a time. The page identifies the clip by a random
*ticket*, because its submission's ID would reveal on chain who recorded it. A vote must present that ticket, which is
valid once.

Listeners first get the clips that automatic checks suspect of being faulty. The other clips follow in a random order
that is the same for all listeners. Those that receive enough votes are therefore a random sample, however much or
little people listen.
"""

import secrets
import sqlite3
import time
from collections.abc import Iterable
from typing import NamedTuple

from hydra_node.collection.review import recording
from hydra_node.collection.review.ledger import AGREEING_VOTES, UNDECIDED, ItemVerdict, ReviewLedger
from hydra_node.errors import HydraError

DOUBTFUL = 0.5
"""The doubt, on a scale from 0 to 1, from which a recording is given to listeners before the others."""
RANDOM_EVERY = 4
"""One in this many of the recordings that a person is given to check is chosen at random, instead of by suspicion.

A random sample of the campaign's recordings is thus checked even while suspicious ones are still waiting.
"""
RESERVED_SECONDS = 300
"""The seconds for which a recording that was given to a person to check counts as having that person's vote.

During that time, the recording is not given to more people than are needed to decide about it.
"""
MAX_DAILY_CLIPS = 2000
"""The most recordings of one campaign that a person is given to check in 24 hours: about four hours of listening.

Without a limit, a script could download or vote down all of a campaign's recordings within an hour.
"""
MAX_DAILY_SKIPS = 200
"""The most recordings of one campaign that a person who checks them may skip, without voting, in 24 hours.

It is lower than `MAX_DAILY_CLIPS`, because the sponsor sees a person's votes, but would not notice skips.
"""
PLAYED_SHARE = 0.9
"""The share of a recording's length that must pass before a person can judge it. It is below 1, since clocks differ."""
_DAY_SECONDS = 86_400
_HELD_CLIP = """SELECT ticket, payload, item FROM votes CROSS JOIN submissions USING (campaign, submission)
WHERE campaign = ? AND listener = ? AND verdict IS NULL AND NOT is_withdrawn"""
_BY_DOUBT, _BY_LOT = f"AND doubt >= {DOUBTFUL} ORDER BY doubt DESC", "ORDER BY lot"
_NEXT_CLIP = f"""SELECT submission, item, payload FROM items CROSS JOIN submissions USING (campaign, submission)
WHERE campaign = :campaign AND {UNDECIDED} AND NOT is_withdrawn
AND drop_all IS NULL AND corrections IS NULL AND contributor != :account
AND NOT EXISTS (SELECT 1 FROM votes WHERE (submission, item, listener) = (items.submission, items.item, :account))
AND {AGREEING_VOTES} > max(votes_for, votes_against) + (SELECT count(*) FROM votes
    WHERE (submission, item) = (items.submission, items.item) AND verdict IS NULL AND assigned_at > :reserved_since)"""
_OF_ITEM = "FROM votes WHERE (submission, item) = (items.submission, items.item)"
_TALLY = f"""UPDATE items SET votes_for = (SELECT count(*) {_OF_ITEM} AND verdict = 'keep'),
    votes_against = (SELECT count(*) {_OF_ITEM} AND verdict NOT IN ('keep', 'skip')),
    heard = (SELECT verdict {_OF_ITEM} AND verdict NOT IN ('keep', 'skip') ORDER BY verdict = 'other', verdict)
WHERE submission = ?"""


class ClipListener(NamedTuple):
    """A person who checks other people's recordings, given by the ID of the `campaign` and the person's `account`."""

    campaign: int
    account: str


class AssignedClip(NamedTuple):
    """A recording that a listener has been given to check.

    Attributes:
        ticket: A random text that the listener sends back with the vote. It does not reveal who has recorded the clip.
        payload: The CID of the submission's data.
        item: The index of the recording in that submission.
    """

    ticket: str
    payload: str
    item: int


def assign_clip(ledger: ReviewLedger, listener: ClipListener) -> AssignedClip | None:
    """Give a listener another person's recording to check, or return None if no recording needs this listener's vote.

    A listener who has not yet voted on the last recording gets that one again.

    Raises:
        HydraError: The listener has heard or skipped too many clips within a day.
    """
    now = time.time()
    with ledger.writing() as database:
        if held := database.execute(_HELD_CLIP, listener).fetchone():
            return AssignedClip(*held)
        database.execute("DELETE FROM votes WHERE campaign = ? AND listener = ? AND verdict IS NULL", listener)
        query = "SELECT verdict FROM votes WHERE campaign = ? AND listener = ? AND assigned_at > ?"
        today = [row["verdict"] for row in database.execute(query, (*listener, now - _DAY_SECONDS))]
        if len(today) >= MAX_DAILY_CLIPS or today.count(ItemVerdict.SKIP) >= MAX_DAILY_SKIPS:
            raise HydraError("you have checked or skipped enough recordings for one day", remedy="continue tomorrow")
        [heard] = database.execute(
            "SELECT count(*) FROM votes WHERE campaign = ? AND listener = ?", listener
        ).fetchone()
        is_random_turn = (heard + 1) % RANDOM_EVERY == 0
        values = listener._asdict() | {"reserved_since": now - RESERVED_SECONDS}
        for order in [_BY_LOT] if is_random_turn else [_BY_DOUBT, _BY_LOT]:
            if clip := database.execute(f"{_NEXT_CLIP} {order} LIMIT 1", values).fetchone():
                ticket = secrets.token_hex(16)
                columns = "campaign, listener, submission, item, ticket, assigned_at"
                row = (*listener, clip["submission"], clip["item"], ticket, now)
                database.execute(f"INSERT INTO votes ({columns}) VALUES (?, ?, ?, ?, ?, ?)", row)
                return AssignedClip(ticket, clip["payload"], clip["item"])
    return None


def held_clip(ledger: ReviewLedger, listener: ClipListener) -> AssignedClip | None:
    """Return the recording that `assign_clip` has given a listener, unless it has a vote since or is withdrawn."""
    return next((AssignedClip(*row) for row in ledger.read(_HELD_CLIP, *listener)), None)


def earliest_vote(ledger: ReviewLedger, listener: ClipListener, ticket: str) -> float:
    """Return the Unix time by which a listener can have played the recording with this `ticket`, or 0 if it is none."""
    query = f"""SELECT assigned_at + {PLAYED_SHARE} * coalesce(json_extract(clip, '$.seconds'), 0)
    FROM votes JOIN items USING (campaign, submission, item) WHERE campaign = ? AND listener = ? AND ticket = ?"""
    return next((float(row[0]) for row in ledger.read(query, *listener, ticket)), 0)


def cast_vote(ledger: ReviewLedger, listener: ClipListener, ticket: str, verdict: ItemVerdict) -> None:
    """Record a person's `verdict` on the recording that `assign_clip` has given them with this `ticket`.

    If other votes or the sponsor have decided about the recording meanwhile, the vote is stored as a skip, and does not
    count.

    Raises:
        HydraError: The ticket is not that of the person's current recording.
    """
    with ledger.writing() as database:
        held = database.execute(
            f"""SELECT submission, {UNDECIDED} AS is_undecided FROM votes JOIN items USING (campaign, submission, item)
            WHERE campaign = ? AND listener = ? AND ticket = ? AND verdict IS NULL""",
            (*listener, ticket),
        ).fetchone()
        if held is None:
            raise HydraError("this recording is not waiting for your answer", remedy="ask for the next one")
        vote = (verdict if held["is_undecided"] else ItemVerdict.SKIP, held["submission"], ticket)
        database.execute("UPDATE votes SET verdict = ? WHERE submission = ? AND ticket = ?", vote)
        count_votes(database, [held["submission"]])
        recording.record_change(ledger, database, [held["submission"]], recording.votes)


def discard_votes(ledger: ReviewLedger, account: str) -> None:
    """Delete all of one person's votes on recordings. Other listeners are then asked about those again."""
    with ledger.writing() as database:
        rows = database.execute("SELECT submission FROM votes WHERE listener = ?", (account,)).fetchall()
        database.execute("DELETE FROM votes WHERE listener = ?", (account,))
        changed = {row["submission"] for row in rows}
        count_votes(database, changed)
        recording.record_change(ledger, database, changed, recording.votes)


def count_votes(database: sqlite3.Connection, submissions: Iterable[int]) -> None:
    """Recount the votes for and against each recording of these submissions, inside the caller's database transaction.

    The submissions are also marked as changed, so that `exchange_votes` sends their votes to the sponsor.
    """
    for submission in submissions:
        database.execute(_TALLY, (submission,))
        # The time keeps the marks growing even if the ledger is lost, and the maximum even if the clock is set back.
        mark = "max(?, (SELECT max(voted_at) + 1 FROM submissions))"
        database.execute(f"UPDATE submissions SET voted_at = {mark} WHERE submission = ?", (time.time_ns(), submission))
