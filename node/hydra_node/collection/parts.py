"""List and change a collection's parts, which are the recordings that came without a text. `texts` has the rules.

A change is on disk when its function returns. All functions block.
"""

import csv
import io
import secrets
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from hydra_node.collection import files
from hydra_node.collection.entries import (
    Archived,
    ArchiveRemoved,
    AuthorsIgnored,
    ConsentSpoken,
    Decided,
    Drafted,
    Entry,
    Written,
)
from hydra_node.collection.folder import Collection
from hydra_node.collection.state import CollectionState, Upload
from hydra_node.collection.status import transcript_of
from hydra_node.collection.texts import MAX_TEXT_BYTES, ORGANIZER, TextState, Transcript, clean_text
from hydra_node.datasets import audio
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.errors import HydraError
from hydra_node.system import filesystem


class RecordingRemovedError(HydraError):
    """Recordings were being added to a collection when one was removed from it, which going on could bring back."""

    def __init__(self, number: int) -> None:
        what = f"a recording was removed from collection {number} while these were being added"
        super().__init__(what, remedy="add the others again to that collection")


class Part(NamedTuple):
    """A recording that has come without a text, or whose text a listener has corrected.

    Attributes:
        clip: The path of its file within the collection's folder, which identifies the part.
        transcript: Its drafts, what people have written, and the text that counts.
        recording: The name of the organizer's recording from which it is cut, or "" if a person has given it.
        start: Its start in that recording, in seconds.
        end: Its end there.
        sentence: The text that its speaker was asked to read, if any.
    """

    clip: str
    transcript: Transcript
    recording: str = ""
    start: float = 0
    end: float = 0
    sentence: str = ""


PartPlace = tuple[int, int, int]
"""Sorts parts: first those of the archive in their order, and then those that people have given."""
TABLE_HEADINGS = ("clip", "recording", "start", "end", "text", "state", audio.DRAFT_COLUMN, "draft", "confidence")


def find_part(state: CollectionState, clip: str) -> tuple[PartPlace, Part] | None:
    """Return the part whose sound is the file `clip`, after its place, or None if the collection has no such part."""
    order, key, index = state.texts.places.get(clip, (0, 0, 0))
    if recording := state.texts.recordings.get(key):
        cut = recording.parts[index]
        return (0, order, index), Part(clip, state.texts.of(clip), recording.name, cut.start, cut.end)
    column = state.terms.text_column if state.terms else None
    if column is None or state.texts.of(clip).writings:
        for upload, index in state.items_with(clip):
            row = upload.rows[index]
            transcript = transcript_of(state, row, upload.decision_on(index))
            return (1, upload.number, index), Part(
                clip, transcript, sentence=row[column.name] if row and column else ""
            )
    return None


def list_parts(state: CollectionState) -> list[Part]:
    """Return a collection's parts: first those of the archive in their order, and then those that people have given."""
    given = (clip for upload in list(state.uploads.values()) for clip in state.clips_of(upload))
    found = (find_part(state, clip) for clip in {*list(state.texts.places), *given})
    return [part for _, part in sorted(filter(None, found))]


def new_key(state: CollectionState) -> int:
    """Return the key for a further recording. It is random, so that two copies of a collection can be merged."""
    key = 2**31 + secrets.randbelow(2**31)
    return new_key(state) if key in state.texts.recordings or key in state.texts.removed_at else key


def add_parts(collection: Collection, entries: Sequence[Archived | Drafted], contents: Mapping[str, bytes]) -> None:
    """Store parts of the organizer's recordings and any drafts of them, with the `contents` of their files by path.

    Raises:
        RecordingRemovedError: One of the recordings has been removed meanwhile.
    """

    def store(state: CollectionState) -> Sequence[Entry]:
        for each in entries:
            if isinstance(each, Archived) and each.key in state.texts.removed_at:
                raise RecordingRemovedError(collection.number)
        files.write(collection.path, dict(contents))  # first, so that the record never names a file that is missing
        return entries

    collection.record(store)


def remove_recording(collection: Collection, key: int) -> None:
    """Erase the parts of one of the organizer's recordings for good, with their drafts and texts."""
    removal = ArchiveRemoved(key=key, time=int(time.time()))
    collection.record(lambda state: [removal] if key in state.texts.recordings else [])
    collection.finish_withdrawals()


def add_drafts(collection: Collection, drafts: Sequence[Drafted]) -> None:
    """Store a model's drafts, apart from those of the clips that have been withdrawn or given a text meanwhile."""

    def still_wanted(state: CollectionState) -> list[Drafted]:
        present = (each for each in drafts if state.has_clip(each.clip))
        return [each for each in present if state.texts.of(each.clip).state is TextState.WAITING]

    collection.record(still_wanted)


def write_texts(collection: Collection, clip: str, texts: Mapping[str, str | None]) -> None:
    """Store what some people have heard in a clip, by their accounts. `Written` describes the values.

    Raises:
        HydraError: The collection does not have the clip, as after its withdrawal, or a text is too long.
    """
    cleaned = {author: text and clean_text(text) for author, text in texts.items()}

    def write(state: CollectionState) -> list[Entry]:
        given = state.items_with(clip)
        if not (given or clip in state.texts.places):
            raise HydraError("this recording is no longer in the collection")
        column = state.terms.text_column if state.terms and given else None
        limit = column.shape[0] if column else MAX_TEXT_BYTES
        if any(len(text.encode()) > limit for text in cleaned.values() if text):
            raise HydraError("this text is too long for the recording", remedy="write only what is said")
        known = {each.author: each.text for each in state.texts.of(clip).writings}
        new = {author: text for author, text in cleaned.items() if (author, text) not in known.items()}
        written = [Written(clip=clip, author=author, text=text, time=int(time.time())) for author, text in new.items()]
        # The organizer's last word holds, whether it was given here or in the review.
        return [*written, *(_without_corrections(given, column.name) if column and ORGANIZER in texts else ())]

    collection.record(write, is_atomic=True)


def _without_corrections(given: Sequence[tuple[Upload, int]], column: str) -> Iterator[Decided]:
    for upload in {each.number: each for each, _ in given}.values():
        places, decided = {at for each, at in given if each is upload}, upload.decided or Decided(upload=upload.number)
        decisions = tuple(
            replace(
                each, corrections=tuple(c for c in each.corrections if c.column != column or each.item not in places)
            )
            for each in decided.items
        )
        if decisions != decided.items:
            yield replace(decided, items=decisions)


def ignore_authors(collection: Collection, accounts: Iterable[str]) -> None:
    """Let the texts and votes of just these people not count. The record keeps them, in case the people return."""
    ignored = frozenset(accounts)
    if collection.terms.recording_column and ignored != collection.state.texts.ignored:
        collection.record(lambda _: [AuthorsIgnored(accounts=tuple(sorted(ignored)))])


def set_spoken_consent(collection: Collection, sound: audio.Clip) -> None:
    """Store a recording of any length in which somebody says what people agree to, in place of any earlier one."""
    pieces = np.split(sound, range(audio.MAX_SAMPLES, len(sound), audio.MAX_SAMPLES))
    encoded = [files.encode_clip(each) for each in pieces]
    earlier = list(files.paths_in([files.CLIP], files.rows_of(collection.state.spoken_consent)))

    def store(_state: CollectionState) -> list[ConsentSpoken]:
        files.write(collection.path, dict(encoded))
        return [ConsentSpoken(clips=tuple(name for name, _ in encoded))]

    def delete_earlier(_state: CollectionState) -> tuple[()]:
        for name in collection.unused(earlier):
            filesystem.remove(collection.path / name)
        return ()

    collection.record(store)
    collection.record(delete_earlier)


def to_csv(found: Iterable[Part]) -> bytes:
    """Return a table of some parts for a spreadsheet. Its column `text` has only what a person has checked."""
    text = io.StringIO()
    csv.writer(text).writerows([TABLE_HEADINGS, *map(table_row, found)])
    return text.getvalue().encode("utf-8-sig")  # without the mark, Excel garbles the letters


def table_row(part: Part) -> list[str]:
    """Return a part's cells under the `TABLE_HEADINGS`."""
    clip, transcript, recording, start, end, _ = part
    times = (f"{start:.3f}", f"{end:.3f}") if recording else ("", "")
    checked = (defuse_formula(transcript.text), transcript.state, "yes" * (transcript.state is TextState.ACCEPTED))
    confidence = "" if transcript.confidence is None else f"{transcript.confidence:.2f}"
    return [clip, defuse_formula(recording), *times, *checked, defuse_formula(transcript.draft), confidence]
