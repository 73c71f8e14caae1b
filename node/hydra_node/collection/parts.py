"""List and change a collection's parts, which are the recordings that came without a text. `texts` has the rules.

A change is on disk when its function returns. All functions block.
"""

import csv
import io
import secrets
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from hydra_node.collection import files
from hydra_node.collection.entries import (
    Archived,
    ArchiveRemoved,
    AuthorsIgnored,
    ConsentSpoken,
    Drafted,
    Entry,
    Written,
)
from hydra_node.collection.folder import TEXTS_TABLE_FILE, Collection
from hydra_node.collection.state import CollectionState
from hydra_node.collection.texts import MAX_TEXT_BYTES, TextState, Transcript, clean_text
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


def list_parts(state: CollectionState) -> list[Part]:
    """Return a collection's parts: first those of the archive in their order, and then those that people have given."""
    texts, found = state.texts, {}
    for recording in list(texts.recordings.values()):
        for each in recording.parts:
            found[each.clip] = Part(each.clip, texts.of(each.clip), recording.name, each.start, each.end)
    column = state.terms.text_column if state.terms else None
    for clip, (upload, index) in state.given_clips().items():
        if column is None or texts.of(clip).writings:
            row = upload.rows[index]
            found.setdefault(clip, Part(clip, texts.of(clip), sentence=row[column.name] if row and column else ""))
    return list(found.values())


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
        clips = state.clips()
        return [each for each in drafts if each.clip in clips and state.texts.of(each.clip).state is TextState.WAITING]

    collection.record(still_wanted)


def write_texts(collection: Collection, clip: str, texts: Mapping[str, str | None]) -> None:
    """Store what some people have heard in a clip, by their accounts. `Written` describes the values.

    Raises:
        HydraError: The collection does not have the clip, as after its withdrawal, or a text is too long.
    """
    cleaned = {author: text and clean_text(text) for author, text in texts.items()}

    def write(state: CollectionState) -> list[Written]:
        is_given = clip in state.given_clips()
        if not (is_given or clip in state.texts.archive_clips()):
            raise HydraError("this recording is no longer in the collection")
        column = state.terms.text_column if state.terms and is_given else None
        limit = column.shape[0] if column else MAX_TEXT_BYTES
        if any(len(text.encode()) > limit for text in cleaned.values() if text):
            raise HydraError("this text is too long for the recording", remedy="write only what is said")
        known = {each.author: each.text for each in state.texts.of(clip).writings}
        new = {author: text for author, text in cleaned.items() if (author, text) not in known.items()}
        return [Written(clip=clip, author=author, text=text, time=int(time.time())) for author, text in new.items()]

    collection.record(write)


def ignore_authors(collection: Collection, accounts: Iterable[str]) -> None:
    """Let the texts of just these people no longer count. The record keeps them, in case the people return."""
    texts = collection.state.texts
    ignored = sorted(each for each in accounts if each in texts.by_author)
    if frozenset(ignored) != texts.ignored:
        collection.record(lambda _: [AuthorsIgnored(accounts=tuple(ignored))])


def set_spoken_consent(collection: Collection, sound: audio.Clip) -> None:
    """Store a recording of any length in which somebody says what people agree to, in place of any earlier one."""
    pieces = np.split(sound, range(audio.MAX_SAMPLES, len(sound), audio.MAX_SAMPLES))
    encoded = [files.encode_clip(each) for each in pieces]
    earlier = list(files.paths_in([files.CLIP], files.rows_of(collection.state.spoken_consent)))

    def store(_state: CollectionState) -> list[ConsentSpoken]:
        files.write(collection.path, dict(encoded))
        return [ConsentSpoken(clips=tuple(name for name, _ in encoded))]

    def delete_earlier(_state: CollectionState) -> tuple[()]:
        for name in set(earlier) - collection.files_in_use():
            filesystem.remove(collection.path / name)
        return ()

    collection.record(store)
    collection.record(delete_earlier)


def write_table(collection: Collection) -> None:
    """Write the transcripts.csv with which somebody without Hydra can use a collection's parts, if it has any."""

    def write(state: CollectionState) -> tuple[()]:
        if found := list_parts(state):
            filesystem.write_private(collection.path / TEXTS_TABLE_FILE, to_csv(found))
        return ()

    collection.record(write)  # under the lock, so that no withdrawal comes between reading and writing


def to_csv(found: Iterable[Part]) -> bytes:
    """Return a table of some parts for a spreadsheet. Its column `text` has only what a person has checked."""
    text = io.StringIO()
    table = csv.writer(text)
    table.writerow(["clip", "recording", "start", "end", "text", "state", audio.DRAFT_COLUMN, "draft", "confidence"])
    for clip, transcript, recording, start, end, _ in found:
        times = (f"{start:.3f}", f"{end:.3f}") if recording else ("", "")
        checked = (defuse_formula(transcript.text), transcript.state, "yes" * (transcript.state is TextState.ACCEPTED))
        confidence = "" if transcript.confidence is None else f"{transcript.confidence:.2f}"
        table.writerow(
            [clip, defuse_formula(recording), *times, *checked, defuse_formula(transcript.draft), confidence]
        )
    return text.getvalue().encode("utf-8-sig")  # without the mark, Excel garbles the letters
