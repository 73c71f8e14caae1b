"""Read a campaign's checks, votes and decisions from the review databases of 0.5 and 0.6.

The owner's home has one such database. In 0.6, the host's page has another, which is the only one in a backup. That has
the votes at first hand, and the sponsor's drops, but no corrections.
"""

import sqlite3
from collections import defaultdict
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hydra_node.collection.entries import Assessed, ClipVote, Decided, Decision, Entry, ItemFindings, Voted
from hydra_node.datasets.campaign_manifest import Correction
from hydra_node.hosting.folder import HostFolder
from hydra_node.hosting.migration.campaigns import OldCampaign, OldUpload
from hydra_node.hosting.migration.old_files import copy_of, node_folders
from hydra_node.protocol.campaigns.scores import Scores

_FINDINGS = ("advice", "anomaly", "clip", "score", "score_reason", "personal_data", "moderation")
_WHOLE_SUBMISSION = -1  # the index under which 0.5 keeps a decision about all items
_VERDICTS_OF_0_5 = {"drop": "other", "restore": "keep"}


@dataclass
class OldReview:
    """What is known about a campaign's submissions, by their IDs. The entries have no upload's number yet.

    Attributes:
        problems: A sentence for each database that is damaged.
    """

    assessed: dict[int, Assessed] = field(default_factory=dict)
    decided: dict[int, Decided] = field(default_factory=dict)
    voted: dict[int, Voted] = field(default_factory=dict)
    problems: list[str] = field(default_factory=list)

    def add_scores(self, campaign: OldCampaign, scores: Scores) -> None:
        """Add the validators' final scores and pay, which replace their earlier checks."""
        scored, names = {each.id: each for each in scores.submissions}, dict(enumerate(scores.reasons))
        for upload in (each for each in campaign.uploads if each.is_revealed):
            result, earlier = scored.get(upload.submission), self.assessed.get(upload.submission) or _blank(upload)
            buckets = dict(enumerate(result.buckets if result else b""))
            reasons = {index: names.get(code, "") for index, code in enumerate(result.reasons if result else b"")}
            found = tuple(
                replace(each, score=buckets.get(index, 0), score_reason=reasons.get(index, ""))
                for index, each in enumerate(earlier.items)
            )
            paid, rejection = (result.amount_text, result.fault) if result else ("0", earlier.rejection)
            self.assessed[upload.submission] = replace(earlier, items=found, paid_wei=paid, rejection=rejection)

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


def read_review(folder: HostFolder, campaign: OldCampaign) -> OldReview:
    """Return what the databases of a host's home know about a campaign."""
    name, review = Path("reviews", f"{campaign.network}.sqlite"), OldReview()
    # The owner's comes last, so that its decisions replace the page's copies of them.
    for file in filter(Path.exists, (each / name for each in [*node_folders(folder), folder.path.parent])):
        with copy_of(file, folder) as copy, closing(sqlite3.connect(copy)) as database:
            database.row_factory = sqlite3.Row
            try:
                is_of_0_5 = database.execute("SELECT 1 FROM sqlite_master WHERE name = 'decisions'").fetchone()
                (_add_0_5 if is_of_0_5 else _add_0_6)(review, database, campaign)
            except (sqlite3.DatabaseError, msgspec.DecodeError, RecursionError) as error:
                review.problems.append(f"the review in {file} is damaged ({error})")
    return review


def _blank(upload: OldUpload) -> Assessed:
    return Assessed(upload=0, items=(ItemFindings(),) * upload.items)


def _add_0_5(review: OldReview, database: sqlite3.Connection, campaign: OldCampaign) -> None:
    """Add a database that knows submissions by their number within the campaign."""
    verdicts = defaultdict[int, dict[int, str]](dict)
    query = "SELECT submission, item, decision FROM decisions WHERE campaign = ? ORDER BY item"
    for number, item, decision in database.execute(query, (campaign.number,)):
        verdicts[number][item] = _VERDICTS_OF_0_5[decision]
    flags = defaultdict[tuple[int, int], dict[str, str]](dict)
    query = "SELECT submission, item, screen, flags FROM findings WHERE campaign = ?"
    for number, item, screen, found in database.execute(query, (campaign.number,)):
        flags[number, item][screen] = found
    for upload in (each for each in campaign.uploads if each.is_revealed):
        number = upload.submission % 2**32
        if decided := verdicts.get(number):
            whole = decided.pop(_WHOLE_SUBMISSION, "keep")
            decisions = tuple(Decision(item, verdict) for item, verdict in decided.items())
            drop_all = None if whole == "keep" else whole
            review.decided[upload.submission] = Decided(upload=0, items=decisions, drop_all=drop_all)
        screened = [flags.get((number, item), {}) for item in range(upload.items)]
        if any(screened):
            findings = tuple(msgspec.convert(each, ItemFindings) for each in screened)
            review.assessed[upload.submission] = Assessed(upload=0, items=findings)


def _add_0_6(review: OldReview, database: sqlite3.Connection, campaign: OldCampaign) -> None:
    rows = database.execute("SELECT * FROM submissions WHERE campaign = ?", (campaign.number,))
    # After a restore, the chain gave IDs a second time, so the ID alone does not identify a submission.
    known = {(row["submission"], row["contributor"], row["payload"]): row for row in rows}
    for upload in campaign.uploads:
        submission = upload.submission
        row = known.get((submission, upload.contributor, upload.payload))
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
            query = "SELECT item, listener, verdict FROM votes WHERE submission = ? AND verdict != 'skip' ORDER BY 1, 2"
            votes = tuple(ClipVote(*each) for each in database.execute(query, (submission,)))
            review.voted.setdefault(submission, Voted(upload=0, votes=votes))


def _decision(item: sqlite3.Row) -> Decision:
    corrections = msgspec.json.decode(item["corrections"] or "[]", type=tuple[Correction, ...])
    return Decision(item["item"], item["decision"], corrections)
