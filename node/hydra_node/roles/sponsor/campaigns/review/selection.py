"""What a review leaves for a campaign's dataset."""

import hashlib
import sqlite3
from collections import Counter
from collections.abc import Container, Sequence
from itertools import groupby
from operator import itemgetter

import msgspec
from msgspec.structs import replace

from hydra_node.datasets.campaign_manifest import CheckResult, Correction, Manifest, ManifestEntry, RowCheck
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.roles.sponsor.campaigns.review.ledger import ItemState, ReviewStore
from hydra_node.system.terminal import pluralize

IN_DATASET = (ItemState.KEPT, ItemState.FLAGGED)


def apply_review(
    ledger: ReviewStore, campaign: int, submissions: Container[int], empty: Manifest
) -> tuple[Manifest, Counter[str]]:
    """Return the manifest of the kept and the flagged items, and how many others were left out for each reason.

    Args:
        ledger: The campaign's review.
        campaign: The campaign's number.
        submissions: The IDs of the submissions to consider. Others may arrive meanwhile, and are not screened yet.
        empty: The manifest to fill with entries.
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
    """Return the checks of an item, given its row in the ledger's view `reviewed`."""
    corrections = msgspec.json.decode(row["corrections"] or "[]", type=tuple[Correction, ...])
    tally = (row["votes_for"], row["votes_against"])
    return RowCheck(row["item"], CheckResult(row["result"]), *tally, row["doubt"], row["fault"] or "", corrections)


def describe_doubts(ledger: ReviewStore, campaign: int) -> str:
    """Return why the sponsor should review the submissions about which it has decided nothing, or ""."""
    query = """SELECT count(*) FROM reviewed WHERE campaign = ? AND reason = 'unchecked' AND result = 'unchecked'
        AND state IN (?, ?) AND NOT is_reviewed AND NOT is_withdrawn"""
    [[unchecked]] = ledger.read(query, campaign, *IN_DATASET)
    return f"kept {pluralize(unchecked, 'item')} that validators could not check" if unchecked else ""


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
