"""The sponsor's decisions about items: dropping, restoring and correcting. `collection.status` says what they cause.

Each function returns the entry that records a decision, and reads and writes nothing.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from hydra_node.collection.entries import Decided, Decision
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import ItemVerdict, transcript_of
from hydra_node.collection.texts import TextState, Transcript
from hydra_node.datasets.campaign_manifest import Correction


def drop_items(upload: Upload, places: Iterable[int], reason: str) -> Decided:
    """Leave the items with some indices out of the dataset."""
    return _with(upload, [replace(upload.decision_on(each), verdict=reason) for each in places])


def drop_upload(upload: Upload, reason: str | None) -> Decided:
    """Leave all items of an upload out of the dataset or, without a `reason`, undo that."""
    return replace(_with(upload, []), drop_all=reason)


def restore_items(state: CollectionState, upload: Upload, places: Iterable[int]) -> Decided:
    """Keep the items with some indices. One whose words were in doubt gets the sentence that its speaker saw."""
    sentence = state.terms.text_column if state.terms else None

    def restored(place: int) -> Decision:
        row, decision = upload.rows[place] if upload.rows else None, upload.decision_on(place)
        if sentence and row and _is_in_doubt(transcript_of(state, row, decision)):
            decision = _corrected(state, upload, place, sentence.name, row[sentence.name])
        return replace(decision, verdict=ItemVerdict.KEEP.value)

    return _with(upload, map(restored, places))


def correct_items(state: CollectionState, upload: Upload, column: str, values: Mapping[int, str]) -> Decided:
    """Give one `column` of some stored items other `values`, by their indices. The original undoes a correction."""
    return _with(upload, [_corrected(state, upload, place, column, value) for place, value in values.items()])


def _is_in_doubt(transcript: Transcript) -> bool:
    return transcript.state is not TextState.WAITING and not transcript.spoken


def _corrected(state: CollectionState, upload: Upload, place: int, column: str, value: str) -> Decision:
    row, decision = upload.rows[place], upload.decision_on(place)
    assert row is not None
    original, sentence = row[column] or "", state.terms.text_column if state.terms else None
    overrules = sentence is not None and sentence.name == column and bool(transcript_of(state, row, None).writings)
    own = [Correction(column, original, value)] if value != original or overrules else []
    return replace(
        decision, corrections=tuple(sorted([*(c for c in decision.corrections if c.column != column), *own]))
    )


def _with(upload: Upload, decisions: Iterable[Decision]) -> Decided:
    decided = upload.decided or Decided(upload=upload.number)
    merged = {each.item: each for each in (*decided.items, *decisions)}
    return replace(decided, items=tuple(merged[each] for each in sorted(merged) if merged[each] != Decision(each)))
