"""Put what people have written about a collection's recordings into its dataset. A draft never gets there by itself.

A campaign's manifest can only name uploaded items, with corrections. That is enough for sentences that listeners have
corrected. A collection with an archive or with free speech instead gets an ordinary dataset, whose lineage lets
withdrawals find its rows.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any, NamedTuple

from msgspec.structs import replace

from hydra_node.collection import files, parts
from hydra_node.collection.folder import Collection
from hydra_node.collection.state import CollectionState
from hydra_node.collection.texts import MAX_TEXT_BYTES, TextState, Transcript
from hydra_node.datasets import audio, sharded
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.campaign_manifest import Manifest, ManifestEntry
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.exporting.provenance import pseudonym
from hydra_node.datasets.lineage import DataTerms, Lineage, RowOrigin
from hydra_node.events import Listener, Notice, with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid

_SPEAKER, _RESULT = "speaker_id", "review_result"
_LEFT_OUT = {
    TextState.WAITING: "waiting for a text",
    TextState.DISPUTED: "with texts that differ",
    TextState.WITHHELD: "withheld for personal data",
    TextState.UNUSABLE: "without words",
}


class _Row(NamedTuple):
    """A row of the dataset before its sound is read: its `clip`, its `text`, and its further `cells` by column."""

    clip: str
    text: str
    cells: dict[str, str]
    origin: RowOrigin | None


def needs_own_dataset(collection: Collection) -> bool:
    """Return whether a collection's dataset has other rows than a campaign's manifest could name."""
    state = collection.state
    if collection.terms.is_bought:  # only a host's people write texts
        return False
    has_checked_parts = any(state.texts.of(each).text for each in state.texts.archive_clips())
    return collection.terms.has_free_speech or has_checked_parts or bool(state.texts.recordings and not state.uploads)


def count_left_out(collection: Collection) -> Counter[str]:
    """Count the parts of a collection that have no text to train on, by the reason."""
    found = (each.transcript for each in parts.list_parts(collection.state) if not each.sentence)
    return Counter(_LEFT_OUT.get(each.state, _LEFT_OUT[TextState.UNUSABLE]) for each in found if not each.spoken)


def write_dataset(
    ipfs: Blocks, collection: Collection, manifest: Manifest, pseudonyms: Pseudonyms, report: Listener
) -> tuple[Cid, int] | None:
    """Store a collection's speech that has a checked text, and return its CID and its number of rows. Blocking.

    The rows are the items in the `manifest`, the archive's parts, and then the sponsor's examples. The result is None
    if there are only examples.
    """
    rows = [*_given_rows(collection, manifest), *_archive_rows(collection, pseudonyms)]
    if not rows:
        return None
    rows += _example_rows(collection)
    try:
        return _write(ipfs, collection, rows), len(rows)
    except files.DamagedFileError:  # which is too rare to read every file twice each time
        intact = [each for each in rows if files.is_intact(collection.path, [files.CLIP], {files.CLIP.name: each.clip})]
    text = f"WARNING: left out {len(rows) - len(intact):,} recording(s) that are damaged, or have just been withdrawn"
    report(Notice(text, job=collection.number))
    return (_write(ipfs, collection, intact), len(intact)) if intact else None


def _write(ipfs: Blocks, collection: Collection, rows: list[_Row]) -> Cid:
    terms, examples = collection.terms, collection.state.examples
    sound = replace(files.CLIP, name=terms.recording_column.name) if terms.recording_column else files.CLIP
    name = terms.text_column.name if terms.text_column else "text"
    further = dict.fromkeys(heading for row in rows for heading, cell in row.cells.items() if cell)
    longest = max(MAX_TEXT_BYTES, *(len(each.text.encode()) for each in rows))
    columns = [sound, Column(name, "text", "completion", shape=(longest,))]
    columns += [Column(each, "text", "unused") for each in further]
    given = [DataTerms(terms.license, terms.consent), *(examples.lineage.terms if examples else ())]
    lineage = Lineage.of(given, (each.origin for each in rows))
    values = (
        {each: row.cells.get(each) or None for each in further}
        | {sound.name: files.read_clip(collection.path, row.clip), name: row.text}
        for row in with_progress(rows, len(rows), "reading the collection", "recordings")
    )
    return sharded.write(ipfs, columns, values, license_name=lineage.license_name, lineage=lineage)


def _given_rows(collection: Collection, manifest: Manifest) -> Iterator[_Row]:
    terms, state = collection.terms, collection.state
    assert terms.recording_column is not None
    for entry in manifest.entries:
        rows = _rows_of(state, entry)
        for check in entry.row_checks():
            if not (row := rows.get(check.item)):
                continue
            row = row | {each.column: each.value for each in check.corrections}
            clip, cells = row[terms.recording_column.name], _describe(collection, row, entry.contributor)
            if terms.text_column:
                yield _Row(
                    clip,
                    row[terms.text_column.name],
                    cells | {_RESULT: check.result},
                    manifest.origin_of(entry, check.item),
                )
            elif text := state.texts.of(clip).spoken:
                yield _Row(clip, text, cells | _marked(state.texts.of(clip)), manifest.origin_of(entry, check.item))


def _archive_rows(collection: Collection, pseudonyms: Pseudonyms) -> Iterator[_Row]:
    terms, texts, seen = collection.terms, collection.state.texts, set()
    for recording in list(texts.recordings.values()):
        origin = RowOrigin(terms.network, terms.campaign << 32 | recording.key)
        for part in recording.parts:
            if part.clip not in seen and (text := texts.of(part.clip).spoken):
                seen.add(part.clip)
                cells = {_speaker_column(collection): pseudonyms.conceal(part.speaker)}
                cells |= {audio.RECORDING_COLUMN: recording.source} | _marked(texts.of(part.clip))
                yield _Row(part.clip, text, cells, origin)


def _example_rows(collection: Collection) -> Iterator[_Row]:
    terms, examples = collection.terms, collection.state.examples
    if examples and terms.recording_column and terms.text_column:
        for row, origin in zip(examples.rows, examples.lineage.row_origins(), strict=False):
            if row:
                clip, text = row[terms.recording_column.name], row[terms.text_column.name]
                yield _Row(clip, text, _describe(collection, row, contributor=""), origin)


def _describe(collection: Collection, row: dict[str, Any], contributor: str) -> dict[str, str]:
    """Return the cells of an item that no model reads: its groups, any question, and a pseudonym for its speaker."""
    terms = collection.terms
    questions = [each for each in with_role(terms.columns, "prompt") if each.kind == "text"]
    kept = (each.name for each in (*with_role(terms.columns, "unused"), *questions))
    cells = {name: str(row[name]) for name in kept if row[name] is not None}
    for name in {_speaker_column(collection), *audio.speaker_columns(cells)}:
        cells[name] = pseudonym(terms.network, cells.get(name) or contributor)
    return cells


def _speaker_column(collection: Collection) -> str:
    return next(iter(audio.speaker_columns(each.name for each in collection.terms.columns)), _SPEAKER)


def _marked(transcript: Transcript) -> dict[str, str]:
    return {_RESULT: transcript.state, audio.DRAFT_COLUMN: "yes" * (transcript.state is TextState.ACCEPTED)}


def _rows_of(state: CollectionState, entry: ManifestEntry) -> dict[int, dict[str, Any] | None]:
    """Return the items of a manifest's entry by their index. There are none if they have been withdrawn."""
    uploads = (
        each for each in state.with_payload(str(entry.payload)) if each.received.contributor == entry.contributor
    )
    return next((dict(enumerate(each.rows)) for each in uploads), {})
