"""Write the table with which somebody without Hydra can use a collection's folder."""

import csv
import io
import json
import sqlite3

from hydra_node.collection.folder import TABLE_FILE, Collection
from hydra_node.collection.review.ledger import ReviewLedger
from hydra_node.collection.review.recording import upload_of
from hydra_node.collection.review.submissions import row_check
from hydra_node.collection.state import CollectionState
from hydra_node.datasets import audio, dates
from hydra_node.datasets.columns import Column
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.system import filesystem

_WAITING = "waiting for its check"


def write_table(ledger: ReviewLedger, collection: Collection) -> None:
    """Write a collection's metadata.csv: each item that is not withdrawn, with its corrections and its state."""
    terms = collection.terms
    rows = ledger.read("SELECT * FROM reviewed WHERE campaign = ?", terms.campaign)

    def write(state: CollectionState) -> tuple[()]:
        reviews = {(upload.number, row["item"]): row for row in rows if (upload := upload_of(state, row))}
        text = io.StringIO()
        table = csv.writer(text)
        added = ("contributor_id", "upload", "state", "review_result", "votes_for", "votes_against")
        table.writerow([*(defuse_formula(column.name) for column in terms.columns), *added])
        for upload in state.uploads.values():
            contributor = pseudonym(terms.network, upload.received.contributor)
            for item, cells in enumerate(upload.rows):
                if cells is not None:
                    corrections, *review = _describe(reviews.get((upload.number, item)))
                    shown = [_show(terms.network, each, (cells | corrections)[each.name]) for each in terms.columns]
                    table.writerow([*shown, contributor, upload.number, *review])
        filesystem.write_private(collection.path / TABLE_FILE, text.getvalue().encode("utf-8-sig"))
        return ()

    collection.record(write)  # under the lock, so that no withdrawal comes between reading and writing


def _describe(row: sqlite3.Row | None) -> tuple[dict[str, str], str, str, int, int]:
    if row is None or not (row["is_checked"] or row["paid_wei"] or row["needs_no_score"]):
        return {}, _WAITING, "", 0, 0
    check = row_check(row)
    corrections = {each.column: each.value for each in check.corrections}
    return corrections, row["state"], check.result, check.votes_for, check.votes_against


def _show(network: str, column: Column, value: object) -> object:
    if isinstance(value, str):
        return pseudonym(network, value) if audio.speaker_columns([column.name]) else defuse_formula(value)
    if column.date and isinstance(value, float):
        return dates.to_datetime(value).isoformat(" ")
    return json.dumps(value, ensure_ascii=False) if isinstance(value, list) else value
