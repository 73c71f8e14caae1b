"""Compare a campaign's stored submissions, and note in its review which of them contradict the others.

The notes are a cache. They are computed anew once an item has arrived, left or been corrected, and change no pay.
"""

import hashlib
import sqlite3
from collections.abc import Sequence
from itertools import groupby
from operator import itemgetter

import msgspec

from hydra_node.collection.review.delivery import Delivery, submission_id_of, submission_number
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.submissions import row_check
from hydra_node.datasets.campaign_manifest import apply_corrections, load_reference
from hydra_node.datasets.items import Item
from hydra_node.events import Busy, Listener
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.protocol.campaigns.policy import CampaignPolicy
from hydra_node.protocol.scoring_models.catalog import ScoringModels, require_trusted
from hydra_node.system import extras

_ACCEPTED = """SELECT * FROM reviewed WHERE campaign = ? AND is_stored AND NOT is_withdrawn AND state != 'rejected'
    ORDER BY submission, item"""


def mark_contradictions(
    ipfs: Blocks, policy: CampaignPolicy, delivery: Delivery, ledger: ReviewLedger, report: Listener
) -> None:
    """Compare the labels or answers of all accepted items, unless the `ledger` has the result already. Blocking.

    Raises:
        HydraError: The campaign's reference or encoder is unavailable, or a library is not installed.
    """
    if delivery.has_recordings or not (policy.view.classes > 1 or delivery.prompted):
        return
    campaign = delivery.campaign
    rows = ledger.read(_ACCEPTED, campaign)
    compared = [(row["submission"], row["item"], row["corrections"]) for row in rows]
    digest = hashlib.sha256(msgspec.json.encode(compared)).hexdigest()
    if not rows or all(row["compared_among"] == digest for row in rows):
        return

    report(Busy("comparing the submissions with each other"))
    with extras.explain_missing_imports():
        from hydra_node.collection.review import comparing  # imports scikit-learn

        models = _load_encoder(ipfs, policy) if comparing.has_comparable_labels(policy.view) else ScoringModels()
    reference = load_reference(ipfs, policy.columns, Cid.parse(policy.reference)) if policy.reference else ()
    bought = {}
    for submission, group in groupby(rows, itemgetter("submission")):
        accepted = list(group)
        contents = comparing.Bought(accepted[0]["contributor"], _read_items(delivery, accepted))
        bought[submission_number(submission, campaign)] = contents
    results = comparing.compare(policy.view, reference, bought, models, delivery.prompted)

    with ledger.writing() as database:
        database.execute("UPDATE items SET contradiction = '' WHERE campaign = ?", (campaign,))
        reset = "UPDATE submissions SET contradicts = NULL, comparison = '', compared_among = ? WHERE campaign = ?"
        database.execute(reset, (digest, campaign))
        for number, result in results.items():
            submission = submission_id_of(number, campaign)
            update = "UPDATE submissions SET contradicts = ?, comparison = ? WHERE submission = ?"
            database.execute(update, (result.contradicts, result.describe(), submission))
            notes = [(note, submission, index) for index, note in result.notes.items()]
            database.executemany("UPDATE items SET contradiction = ? WHERE submission = ? AND item = ?", notes)


def count_undecided(ledger: ReviewLedger, campaign: int) -> int:
    """Return how many of a campaign's submissions are marked as contradicting, and await the sponsor's decision."""
    undecided = "contradicts NOT NULL AND NOT is_reviewed AND NOT is_withdrawn"
    return len(ledger.read(f"SELECT submission FROM submissions WHERE campaign = ? AND {undecided}", campaign))


def _read_items(delivery: Delivery, rows: Sequence[sqlite3.Row]) -> dict[int, Item]:
    """Return the items in some `rows` of one submission by index, as corrected. A damaged one is left out."""
    contents = delivery.read(rows[0]["payload"])
    return {
        row["item"]: apply_corrections(delivery.columns, item, row_check(row).corrections)
        for row in rows
        if (item := contents[row["item"]])
    }


def _load_encoder(ipfs: Blocks, policy: CampaignPolicy) -> ScoringModels:
    files = {}
    if encoder := policy.models.get("encoder"):
        files["encoder"] = {name: ipfs.cat(Cid.parse(cid), encoder.size) for name, cid in encoder.files.items()}
    require_trusted(files)
    return ScoringModels.load(files, policy.view.modality)
