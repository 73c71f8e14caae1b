"""Browse a campaign's submissions, decide what its dataset holds, and list the items that those decisions leave."""

import csv
import hashlib
import sqlite3
from collections import Counter
from collections.abc import Container, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from functools import cached_property, lru_cache
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import msgspec
from msgspec.structs import replace

from hydra_node.collection.review import recording
from hydra_node.collection.review.delivery import Delivery, submission_id_of, submission_number
from hydra_node.collection.review.ledger import DROP_REASONS, ItemState, ItemVerdict, ReviewLedger
from hydra_node.datasets import items as item_codec
from hydra_node.datasets.campaign_manifest import (
    CheckResult,
    Correction,
    Manifest,
    ManifestEntry,
    RowCheck,
    apply_corrections,
    correctable_columns,
)
from hydra_node.datasets.columns import Row
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.ipfs.ipld.cid import Cid

PAGE_ITEMS = 24
IN_DATASET = (ItemState.KEPT, ItemState.FLAGGED)
_LISTED = "campaign = ? AND NOT is_withdrawn AND (is_checked OR paid_wei NOT NULL OR needs_no_score)"


@dataclass(frozen=True, kw_only=True)
class ReviewedSubmission:
    """A summary of one submission in a sponsor's review of a campaign.

    `kept`, `flagged`, `withheld`, `dropped` and `rejected` count its items by state; see `ReviewedItem.state`.

    Attributes:
        number: The submission's place in the campaign, from 1.
        contributor: The address of the account that has submitted it.
        paid_wei: The submission's pay, which is 0 until the campaign has ended.
        unchecked: How many of its items validators accepted without the means to judge them.
        reasons: Why validators rejected it or some of its items.
        contradicts: "the reference" or "other submissions" if its labels or answers differ from those unusually often.
        comparison: How many of its items were compared and differ, in words. Empty if none has been compared.
        is_dropped: Whether the sponsor dropped it as a whole.
        was_invited: Whether its contributor was invited to this campaign.
    """

    number: int
    contributor: str
    paid_wei: int
    kept: int
    flagged: int
    withheld: int
    dropped: int
    rejected: int
    unchecked: int
    reasons: str
    contradicts: str | None
    comparison: str
    is_dropped: bool
    was_invited: bool


@dataclass(frozen=True, kw_only=True)
class ReviewedItem:
    """One submitted item as a campaign's sponsor sees it in the review: its content, and the results of its checks.

    Attributes:
        submission: The number of the item's submission.
        index: The item's place in the submission, from 0.
        state: "kept", "flagged" (for hate speech or threats), "withheld" (for personal data), "dropped" (by the sponsor
            or by people who have listened to it) or "rejected" (by validators). Only kept and flagged items are in the
            dataset.
        reason: Why the item was rejected or dropped, or "unchecked" if validators accepted it without the means to
            judge it.
        flags: What the searches for personal data and harmful text found, such as "hate speech". Rejected items are not
            searched.
        contradiction: What speaks against its label or answer, or "".
        anomaly: How unlike the sponsor's examples a validator found the item, or None if its check is missing.
        check: How likely a recording is to be faulty, the votes on it, and any corrections with their original values.
        row: The cells by column after any correction, with a photo as PNG bytes and a recording as 16 kHz int16
            samples. A stranger wrote them, so print them with `repr`. It is None if the item is malformed, or if its
            submission has not been downloaded. A submission that was rejected entirely is never downloaded.
    """

    submission: int
    index: int
    state: ItemState
    reason: str
    flags: tuple[str, ...]
    contradiction: str
    anomaly: int | None
    check: RowCheck
    row: Row | None


@dataclass(frozen=True)
class ReviewedPerson:
    """What one person has done for a campaign. Withdrawn submissions do not count.

    Attributes:
        name: The person's name, which only the owner of a hosted network learns.
        invitation: The key of the person's invitation, or "" for a stranger.
        contributor: The account that has submitted, or "" if the person has only listened.
        submitted: How many items the person has submitted.
        kept: How many of those items are in the dataset.
        kept_seconds: The length of the recordings among the kept items.
        votes: On how many of other people's clips the person has voted. Skipping a clip is no vote.
        contributor_id: The person's pseudonym in an exported dataset, or "" if the person has only listened.
    """

    name: str
    invitation: str
    contributor: str
    submitted: int
    kept: int
    kept_seconds: float
    votes: int
    contributor_id: str


@dataclass(frozen=True)
class Review:
    """The sponsor's review of a campaign, which may still be open. Get one from `Campaign.review`.

    It shows a submission once a validator has checked it. While the wallet's node runs, further submissions and votes
    appear by themselves. A decision is saved at once, and holds whenever the campaign's dataset is built on this
    machine afterward. It overrules the listeners, and changes nobody's pay. Every method raises HydraError for a
    submission or an item that does not exist.
    """

    _delivery: Delivery = field(repr=False)
    _ledger: ReviewLedger = field(repr=False)
    _names: Mapping[str, str] = field(default_factory=dict, repr=False)
    _is_hosted: bool = field(default=False, repr=False)

    def name_of(self, account: str) -> str:
        """Return the name of the person with this address, or "". Only a hosted network's owner learns names."""
        return self._names.get(account, "")

    def label_of(self, account: str) -> str:
        """Return a contributor's name if known, else a pseudonym on a hosted network, else the address."""
        return self.name_of(account) or (pseudonym(self._network, account) if self._is_hosted else account)

    def totals(self) -> dict[str, int]:
        """Return the number of items in each state and, under the key "submissions", the number of submissions."""
        campaign = self._delivery.campaign
        by_state = self._ledger.read(f"SELECT state, count(*) FROM reviewed WHERE {_LISTED} GROUP BY state", campaign)
        [[submissions]] = self._ledger.read(f"SELECT count(*) FROM submissions WHERE {_LISTED}", campaign)
        return dict.fromkeys(map(str, ItemState), 0) | dict(map(tuple, by_state)) | {"submissions": submissions}

    def submissions(self, *, start: int = 0, count: int | None = None) -> list[ReviewedSubmission]:
        """Return summaries of the submissions that are not withdrawn: all or at most `count`, skipping `start`."""
        _check_page(start, count or 0)
        page = f"SELECT submission FROM submissions WHERE {_LISTED} ORDER BY submission LIMIT ? OFFSET ?"
        query = f"SELECT * FROM reviewed WHERE submission IN ({page}) ORDER BY submission"
        rows = self._ledger.read(query, self._delivery.campaign, -1 if count is None else count, start)
        return [_summarize(list(group)) for _, group in groupby(rows, itemgetter("submission"))]

    def submission(self, number: int) -> ReviewedSubmission:
        """Return the summary of one submission, given its number within the campaign, which starts at 1."""
        return _summarize(self._rows(number))

    def items(
        self, submission: int | None = None, *, state: str | None = None, start: int = 0, count: int = PAGE_ITEMS
    ) -> list[ReviewedItem]:
        """Return a page of submitted items with their content and checks: at most `count`, after skipping `start`.

        With the number of a `submission`, its items come in their order. Without one, the most suspicious items of the
        whole campaign come first. A `state`, such as "flagged", selects only the items in that state.
        """
        if state not in (None, *ItemState):
            raise HydraError(f"there is no state {state!r}", expected=", ".join(ItemState))
        _check_page(start, count)
        if submission is None:
            query = f"""SELECT * FROM reviewed WHERE {_LISTED} AND state = coalesce(?, state)
                ORDER BY doubt DESC, anomaly DESC, submission, item LIMIT ? OFFSET ?"""
            rows = self._ledger.read(query, self._delivery.campaign, state, count, start)
        else:
            rows = [row for row in self._rows(submission) if state in (None, row["state"])][start : start + count]
        read = lru_cache(1)(self._delivery.read)  # so that one payload at a time is in memory
        return [self._describe(row, read(row["payload"])[row["item"]] if row["is_stored"] else None) for row in rows]

    def people(self) -> list[ReviewedPerson]:
        """Return how much each person has submitted and how many recordings each has checked.

        People are told apart by their invitation or, if they have none, by their account.
        """
        query = f"""SELECT invitation, max(contributor),
            sum(submitted), sum(kept), round(total(seconds), 1), sum(votes) FROM (
            SELECT invitation, contributor, 1 AS submitted, state IN (?, ?) AS kept, 0 AS votes,
                (state IN (?1, ?2)) * json_extract(clip, '$.seconds') AS seconds FROM reviewed WHERE {_LISTED}
            UNION ALL SELECT listener, '', 0, 0, 1, 0 FROM votes WHERE campaign = ?3 AND verdict != 'skip'
        ) GROUP BY coalesce(nullif(invitation, ''), contributor)"""
        people = []
        for invitation, account, *totals in self._ledger.read(query, *IN_DATASET, self._delivery.campaign):
            submitted, kept, seconds, votes = totals
            contributor_id = pseudonym(self._network, account) if account else ""
            name = self.name_of(account or invitation)
            people.append(ReviewedPerson(name, invitation, account, submitted, kept, seconds, votes, contributor_id))
        return people

    def groups(self) -> list[tuple[str, int, float]]:
        """Count the dataset's items so far by class and by other categories, such as the dialect, largest group first.

        Returns:
            For each group, its name such as "dialect: coast", its number of items, and the seconds of its recordings.
            Corrections of labels are not taken into account.
        """
        query = f"""SELECT value, count(*), round(total(json_extract(clip, '$.seconds')), 1)
            FROM reviewed, json_each(groups) WHERE state IN (?, ?) AND {_LISTED} GROUP BY value ORDER BY 2 DESC"""
        return list(map(tuple, self._ledger.read(query, *IN_DATASET, self._delivery.campaign)))

    def write_sheet(self, out: str | Path) -> None:
        """Write a new CSV file that says what each person has submitted and checked. See `people`.

        The file undoes the dataset's pseudonyms, so do not publish it. On a hosted network, where nobody is paid at an
        address, it has no `invitation` and no `contributor`.
        """
        omitted = ("invitation", "contributor") if self._is_hosted else ()
        columns = [column.name for column in fields(ReviewedPerson) if column.name not in omitted]
        with atomic_create(Path(out)) as temporary, temporary.open("w", encoding="utf-8", newline="") as file:
            writer = csv.DictWriter(file, columns, extrasaction="ignore")
            writer.writeheader()
            writer.writerows(map(asdict, self.people()))

    def drop(self, submission: int, items: Iterable[int] | None = None, *, reason: str = "other") -> None:
        """Leave a submission out of the dataset, or only its `items`, given by index.

        On a hosted network, the page tells a speaker the `reason`: "wrong_words", "cut_off", "hard_to_hear" or "other".
        """
        if reason not in DROP_REASONS:
            raise HydraError(f"there is no reason {reason!r}", expected=", ".join(DROP_REASONS))
        if items is None:
            self._decide_all(submission, reason)
        else:
            self._decide(submission, items, "decision", reason)

    def restore(self, submission: int, items: Iterable[int] | None = None) -> None:
        """Keep flagged, withheld or dropped `items` of a submission in the dataset, given by index.

        Without `items`, this only undoes a `drop` of the whole submission.
        """
        if items is None:
            self._decide_all(submission, None)
        elif self.submission(submission).is_dropped:
            raise HydraError(f"all of submission {submission} is dropped", remedy="restore the submission first")
        else:
            self._decide(submission, items, "decision", ItemVerdict.KEEP)

    def correct(self, submission: int, item: int, value: str, *, column: str | None = None) -> None:
        """Replace a text of an item, such as its transcript, or its class label. The dataset also keeps the original.

        A corrected recording returns to the dataset if listeners have dropped it. The original `value` undoes a
        correction. Without a `column`, the value replaces the label or, if there is none, the item's only text.
        """
        columns = self._delivery.columns
        correctable = correctable_columns(columns)
        candidates = [column] if column else [name for name in correctable if correctable[name].role == "label"]
        name, *others = candidates or [*correctable] or [""]
        if others or name not in correctable:
            raise HydraError(
                "name a column that can be corrected", expected=", ".join(correctable) or "a text or label"
            )
        if not value.strip():
            raise HydraError("the correction is empty", remedy="to leave the item out, drop it")
        [row] = self._accepted(submission, [item])
        submitted = self._delivery.read(row["payload"])[item]
        original = item_codec.parse(columns, submitted)[name] or ""
        corrections = [each for each in row_check(row).corrections if each.column != name]
        if value != original:
            corrections.append(Correction(name, original, value))
        apply_corrections(columns, submitted, corrections)  # which raises an error if the value does not fit
        encoded = msgspec.json.encode(sorted(corrections)) if corrections else None
        self._decide(submission, [item], "corrections", encoded)

    @cached_property
    def _network(self) -> str:
        """The name from which pseudonyms are made. A collection keeps its first, also once the chain is replaced."""
        collection = self._delivery.collection
        return collection.terms.network if collection else self._ledger.network

    def _rows(self, number: int) -> list[sqlite3.Row]:
        """Return the ledger's rows of a submission's items, in order."""
        campaign = self._delivery.campaign
        query = f"SELECT * FROM reviewed WHERE {_LISTED} AND submission = ? ORDER BY item"
        # SQLite would take a NumPy integer for bytes.
        rows = self._ledger.read(query, campaign, submission_id_of(int(number), campaign)) if 0 < number < 2**32 else []
        if not rows:
            remedy = f"see: hydra-node campaign review {campaign}"
            raise HydraError(f"campaign {campaign} has no submission {number!r}", remedy=remedy)
        return rows

    def _accepted(self, submission: int, items: Iterable[int]) -> list[sqlite3.Row]:
        accepted = {row["item"]: row for row in self._rows(submission) if row["state"] != ItemState.REJECTED}
        try:
            return [accepted[index] for index in items]
        except KeyError as error:
            what = f"submission {submission} has no accepted item {error}"
            raise HydraError(what, expected="an item that validators have not rejected") from None

    def _decide(self, submission: int, items: Iterable[int], column: str, value: object) -> None:
        changes = [(value, row["submission"], row["item"]) for row in self._accepted(submission, items)]
        with self._ledger.writing() as database:
            database.executemany(f"UPDATE items SET {column} = ? WHERE submission = ? AND item = ?", changes)
            reviewed = {identifier for _, identifier, _ in changes}  # empty if there are no items
            database.executemany("UPDATE submissions SET is_reviewed = 1 WHERE submission = ?", zip(reviewed))
            recording.record_change(self._ledger, database, reviewed, recording.decisions)

    def _decide_all(self, submission: int, reason: str | None) -> None:
        identifier = self._rows(submission)[0]["submission"]
        with self._ledger.writing() as database:
            update = "UPDATE submissions SET drop_all = ?, is_reviewed = 1 WHERE submission = ?"
            database.execute(update, (reason, identifier))
            recording.record_change(self._ledger, database, [identifier], recording.decisions)

    def _describe(self, row: sqlite3.Row, submitted: item_codec.Item | None) -> ReviewedItem:
        check = row_check(row)
        corrected = submitted and apply_corrections(self._delivery.columns, submitted, check.corrections)
        reason = row["drop_reason"] if row["state"] == ItemState.DROPPED else row["reason"]
        flags = f"{row['moderation'] or ''},{row['personal_data'] or ''}".split(",")
        return ReviewedItem(
            submission=submission_number(row["submission"], row["campaign"]),
            index=row["item"],
            state=ItemState(row["state"]),
            reason=reason.replace("-", " ").replace("_", " "),
            flags=tuple(filter(None, flags)),
            contradiction=row["contradiction"],
            anomaly=row["anomaly"],
            check=check,
            row=self._delivery.decode(corrected) if corrected else None,
        )


def _check_page(start: int, count: int) -> None:
    if not 0 <= min(start, count) <= max(start, count) < 2**63:
        raise HydraError("start and count must not be negative", expected="less than 2**63")


def _summarize(rows: Sequence[sqlite3.Row]) -> ReviewedSubmission:
    first = rows[0]
    states = Counter(row["state"] for row in rows)
    reasons = Counter(row["reason"] for row in rows if row["reason"])
    unchecked = reasons.pop("unchecked", 0)
    explained = ", ".join(f"{count} {reason.replace('-', ' ')}" for reason, count in reasons.most_common())
    return ReviewedSubmission(
        number=submission_number(first["submission"], first["campaign"]),
        contributor=first["contributor"],
        paid_wei=int(first["paid_wei"] or 0),
        **{state.value: states[state] for state in ItemState},
        unchecked=unchecked,
        reasons=first["rejection"] or explained,
        contradicts=first["contradicts"],
        comparison=first["comparison"],
        is_dropped=first["drop_all"] is not None,
        was_invited=first["invitation"] != "",
    )


def apply_review(
    ledger: ReviewLedger, campaign: int, submissions: Container[int], empty: Manifest
) -> tuple[Manifest, Counter[str]]:
    """List the items that a campaign's review keeps for its dataset, and count those that it leaves out.

    Args:
        ledger: The database with the campaign's review.
        campaign: The campaign's ID.
        submissions: The IDs of the submissions to consider. Others may arrive meanwhile, and are not screened yet.
        empty: The dataset's manifest, still without any submission.

    Returns:
        A copy of the manifest with the kept and the flagged items, and the number of omitted items for each reason.
    """
    left_out: Counter[str] = Counter()
    entries = []
    choice: list[object] = [empty.network, campaign]
    rows = ledger.read("SELECT * FROM reviewed WHERE campaign = ? ORDER BY submission, item", campaign)
    for submission, group in groupby(rows, itemgetter("submission")):
        if submission not in submissions:
            continue
        submitted = list(group)
        for row in submitted:
            if row["state"] == ItemState.WITHHELD:
                left_out[f"withheld as {row['personal_data'].partition(',')[0]}"] += 1
            elif row["state"] == ItemState.DROPPED:
                left_out["dropped in review" if row["drop_all"] or row["decision"] else "dropped by listeners"] += 1
        kept = [row for row in submitted if row["state"] in IN_DATASET]
        if kept:
            entries.append(_entry(kept, len(submitted)))
            choice.append([submission, [(row["item"], row["corrections"]) for row in kept]])
    selection = hashlib.sha256(msgspec.json.encode(choice)).hexdigest()
    return replace(empty, entries=tuple(entries), selection=selection), left_out


def row_check(row: sqlite3.Row) -> RowCheck:
    """Extract an item's votes, doubt score and corrections from its `row` in the database view `reviewed`."""
    corrections = msgspec.json.decode(row["corrections"] or "[]", type=tuple[Correction, ...])
    tally = (row["votes_for"], row["votes_against"])
    return RowCheck(row["item"], CheckResult(row["result"]), *tally, row["doubt"], row["fault"] or "", corrections)


def _entry(kept: Sequence[sqlite3.Row], submitted: int) -> ManifestEntry:
    return ManifestEntry(
        submission=kept[0]["submission"],
        contributor=kept[0]["contributor"],
        payload=Cid.parse(kept[0]["payload"]),
        accepted=tuple(row["item"] for row in kept),
        scores=tuple(row["score"] or 0 for row in kept),
        flagged=sum(row["state"] == ItemState.FLAGGED for row in kept),
        submitted=submitted,
        checks=tuple(check for check in map(row_check, kept) if check != RowCheck(check.item)),
    )
