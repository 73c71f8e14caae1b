"""Cut an organizer's recordings into the parts of a collection, and let a model draft the parts that wait for a text.

The cuts depend on no model, so a later and better model can draft the same parts again. Both steps store their work as
they go, and a repeated call goes on where the last has stopped. The functions block.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path, PurePosixPath

import numpy as np
from msgspec.structs import replace

from hydra_node.collection import files, parts
from hydra_node.collection.entries import Archived, ArchivePart, Drafted
from hydra_node.collection.folder import Collection
from hydra_node.collection.tables import write_texts_table
from hydra_node.collection.texts import TextState, clean_text
from hydra_node.compute.exact.execution import cancellation_check
from hydra_node.datasets import audio
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions, column_roles, values
from hydra_node.datasets.readers.batches.rows import records_of
from hydra_node.datasets.readers.media import identify_recording
from hydra_node.datasets.readers.parsing.archives import ARCHIVES, Extractor, explain_read_errors, format_of
from hydra_node.datasets.readers.parsing.formats import TABLES
from hydra_node.datasets.readers.sources import open_source
from hydra_node.datasets.readers.speech.annotation_files import AnnotationFormat, format_by_name
from hydra_node.events import Busy, Listener, Note, Notice
from hydra_node.models.exported.ctc_decoding import is_steady
from hydra_node.models.exported.recognizer import RATE, split_at_pauses
from hydra_node.models.speech.recognizers import Drafter
from hydra_node.system import filesystem
from hydra_node.system.sandbox.scratch import temporary_folder
from hydra_node.system.terminal import pluralize
from hydra_node.transcription import TranscriptFormat, Utterance, revising
from hydra_node.transcription.archive import clock, running_model
from hydra_node.transcription.elan_filling import ElanForm
from hydra_node.transcription.pieces import RecordingStream, Sound, SoundWindow, cut
from hydra_node.transcription.sources import RecordingSource, enclosed, find_sources, read_form

PART_LENGTHS = {"usual_seconds": 6.0, "longest_seconds": 10.0}
"""The lengths to which recordings are cut. A person can keep that much in mind while typing it on a phone."""
_BATCH = 32  # parts that are stored together
_SHORTEST_SAMPLES = RATE // 10


class _Recordings:
    """Finds a collection's recordings by their sound, and keeps their names distinct, by which they are removed."""

    def __init__(self, collection: Collection) -> None:
        self._collection = collection
        known = list(collection.state.texts.recordings.values())
        self._first_entries = {_identity(each): each for each in known}
        self._names = {each.name for each in known}

    def entry_for(self, new: Archived) -> Archived:
        """Return a recording's entry with the key and the name that it has in the collection, or is to have."""
        if _identity(new) not in self._first_entries:
            # Recorders number their files from 1 on each card.
            names = itertools.chain([new.name], (f"({number})/{new.name}" for number in itertools.count(2)))
            name = next(each for each in names if each not in self._names)
            self._names.add(name)
            self._first_entries[_identity(new)] = replace(new, key=parts.new_key(self._collection.state), name=name)
        first = self._first_entries[_identity(new)]
        return replace(new, key=first.key, name=first.name)


def check_archive(path: Path, tiers: Sequence[str], report: Listener) -> None:
    """Warn of the texts in a file or folder that `add_recordings` would not add.

    Raises:
        InvalidDataError: It has no recording that waits for a text.
    """
    if path.is_file() and format_of(path) in TABLES:
        return
    with temporary_folder() as scratch:
        notes: list[object] = []
        sources = _find_sources([_unpacked(path, scratch)], scratch, tiers, notes.append)
        if not sources:
            raise InvalidDataError(f"nothing in {path.name} waits for a text: {notes[0]}")
        _warn_of_texts(sources, tiers, report)


def add_recordings(
    collection: Collection, paths: Sequence[Path], tiers: Sequence[str], report: Listener, *, is_checked: bool = False
) -> int:
    """Cut the recordings in some files and folders into parts of a collection, and return how many parts are new.

    An .eaf file stands for its recording, and its empty segments on some `tiers` become the parts. The texts in a table
    of recordings become drafts. With `is_checked`, the warnings of `check_archive` are not repeated.

    Raises:
        InvalidDataError: There is no recording, or none can be read. One among others is only named in a warning.
    """
    before = len(collection.state.texts.archive_clips())
    with temporary_folder() as scratch:
        unpacked = [_unpacked(each, scratch) for each in paths]
        plain = [each for each in unpacked if not _add_table(collection, each, scratch, report)]
        sources = _find_sources(plain, scratch, tiers, report) if plain else []
        if not is_checked:
            _warn_of_texts(sources, tiers, report)
        failures, recordings = [], _Recordings(collection)
        for number, source in enumerate(sources, 1):
            stage = f"cutting {source.name} ({number:,} of {len(sources):,})"
            if error := _add_recording(collection, recordings, source, tiers, report, stage=stage):
                failures.append(InvalidDataError(f"{source.name}: {error.what}", remedy=error.remedy))
                report(Notice(f"warning: left out {failures[-1]}"))
    if failures and len(failures) == len(sources):
        raise failures[0]
    write_texts_table(collection)
    added = max(0, len(collection.state.texts.archive_clips()) - before)
    report(Note(f"added {pluralize(added, 'part')} to collection {collection.number}"))
    return added


def _find_sources(
    paths: Sequence[Path], scratch: Path, tiers: Sequence[str], report: Listener
) -> list[RecordingSource]:
    nowhere = paths[0].absolute() / ".unwritten"
    with enclosed(scratch):  # where archives are unpacked
        return find_sources(paths, nowhere, TranscriptFormat.EAF, tiers, lambda text: report(Note(text)))


def _warn_of_texts(sources: Sequence[RecordingSource], tiers: Sequence[str], report: Listener) -> None:
    """Say that what people have transcribed before stays out of a collection, and so out of a job on that alone."""
    remedy = "to train on them, give a job your files as well as the collection"
    if count := sum(read_form(each.original, tiers).text_count for each in sources if each.original):
        what = f"the collection takes the empty segments of your ELAN files, and not their {pluralize(count, 'text')}"
        report(Notice(f"warning: {what}; {remedy}"))
    whole = [each for each in sources if not each.original]
    beside = (file for folder in {each.recording.parent for each in whole} for file in folder.iterdir())
    # The second form is that of story.en.srt.
    named = (file.with_suffix("") for file in beside if format_by_name(file) not in (None, AnnotationFormat.ELAN))
    annotated = {form for each in named for form in (each, each.with_suffix(""))}
    if names := [each.name for each in whole if each.recording.with_suffix("") in annotated]:
        what = f"the collection does not take the TextGrid or subtitles of {abbreviate(names)}"
        report(Notice(f"warning: {what}, so people will write those recordings down anew"))


def _unpacked(path: Path, scratch: Path) -> Path:
    if not (path.is_file() and format_of(path) in ARCHIVES):
        return path
    with explain_read_errors(path.name):
        return Extractor(scratch).extract(path)


def _add_recording(
    collection: Collection,
    recordings: _Recordings,
    source: RecordingSource,
    tiers: Sequence[str],
    report: Listener,
    *,
    stage: str,
) -> InvalidDataError | None:
    """Add those parts of a recording that the collection lacks. Return the error if none of it can be decoded."""
    document = read_form(source.original, tiers) if source.original else None
    name = PurePosixPath(Path(source.name).as_posix()).with_name(source.recording.name)
    with explain_read_errors(source.name):
        new = recordings.entry_for(
            Archived(key=0, name=clean_text(str(name)), source=identify_recording(source.recording))
        )
    known = collection.state.texts.recordings.get(new.key)
    if known and known.document and document:
        known = _revised(collection, known, document, report)
    elif known and (known.is_whole or known.document or document):
        report(Note(f"the collection has {known.name} already; to cut it anew, first remove it"))
        return None
    entry = replace(known, document="") if known else replace(new, document=document.text if document else "")
    sound = RecordingStream(source.recording)
    if document:
        found = _cut_segments(sound, document, source.offset, known)
    else:
        pieces = cut(SoundWindow(sound.blocks()), PART_LENGTHS)
        found = itertools.islice((_part(each.sound, each.offset) for each in pieces), len(entry.parts), None)
    if entry.is_whole:
        if (first := next(found, None)) is None:
            report(Note(f"the collection has each empty segment of {source.name} already"))
            return None
        entry, found = replace(entry, is_whole=False), itertools.chain([first], found)
    # A segment that one version of the file lacks may be back in the next. Its part then has people's texts already.
    homeless = {part.clip: index for index, part in enumerate(entry.parts) if part.tier and not part.annotation}
    while not entry.is_whole:
        cancellation_check.get()()
        batch = list(itertools.islice(found, _BATCH))
        if sound.error and not sound.seconds:
            return sound.error
        is_whole = len(batch) < _BATCH
        moved = {homeless[part.clip]: (part.tier, part.annotation) for part, _ in batch if part.clip in homeless}
        added = tuple(part for part, _ in batch if part.clip not in homeless)
        entry = replace(entry, seconds=max(entry.seconds, sound.seconds), parts=added, moved=moved, is_whole=is_whole)
        parts.add_parts(collection, [entry], {part.clip: content for part, content in batch})
        entry = replace(entry, document="")
        report(Busy(f"{stage}: {clock(sound.seconds)}"))
    if sound.error:
        report(Notice(f"warning: {source.name} is cut only to {clock(sound.seconds)}: {sound.error}"))
    return None


def _revised(collection: Collection, known: Archived, document: ElanForm, report: Listener) -> Archived:
    """Store the `document` of a recording if it is a new version, and return the recording."""
    if document.text == known.document:
        return known
    moved = revising.relocate(known, document)
    if lost := sum(bool(known.parts[index].annotation) and not name for index, (_, name) in moved.items()):
        what = f"the ELAN file of {known.name} no longer has an empty segment for {pluralize(lost, 'part')}"
        report(Notice(f"warning: {what}; their texts stay in the collection, but are not written into that file"))
    parts.add_parts(collection, [replace(known, parts=(), document=document.text, moved=moved)], {})
    return collection.state.texts.recordings.get(known.key, known)


def _identity(recording: Archived) -> tuple[str, str]:
    """Return what a recording has in common with itself, from whichever folder it is added."""
    return recording.source, PurePosixPath(recording.name).name


def _cut_segments(
    sound: RecordingStream, document: ElanForm, offset: float, known: Archived | None
) -> Iterator[tuple[ArchivePart, bytes]]:
    """Yield those parts of an ELAN file's empty segments that are not `known`, each with its file's content."""
    stored = Counter((part.tier, part.annotation) for part in (known.parts if known else ()))
    # An interruption may have come between the parts of one long segment.
    last = known.parts[-1] if known and known.parts and not known.is_whole else None
    finished = stored.keys() - ({(last.tier, last.annotation)} if last else set())
    for tier, gaps in document.gaps.items():
        window = SoundWindow(sound.blocks())  # the segments of different tiers may overlap
        for gap in (each for each in gaps if (tier, each.name) not in finished):
            start, end = max(0, gap.start + offset), gap.end + offset
            if end - start > audio.MAX_SECONDS - 1:
                pieces = [(each.sound, each.offset) for each in cut(window, PART_LENGTHS, start, end)]
            else:
                pieces = [(window.read(round(start * RATE), max(round(start * RATE), round(end * RATE))), start)]
            usable = [each for each in pieces if len(each[0]) >= _SHORTEST_SAMPLES]
            for part, content in itertools.starmap(_part, usable[stored[tier, gap.name] :]):
                yield replace(part, speaker=document.speaker_of(tier), tier=tier, annotation=gap.name), content


def _part(sound: Sound, start: float) -> tuple[ArchivePart, bytes]:
    samples = np.clip(np.rint(sound * audio.FULL_SCALE), -audio.FULL_SCALE, audio.FULL_SCALE - 1).astype(np.int16)
    clip, content = files.encode_clip(samples)
    return ArchivePart(clip, round(start, 3), round(start + len(sound) / RATE, 3)), content


def _add_table(collection: Collection, path: Path, scratch: Path, report: Listener) -> bool:
    """Add the rows of a table of recordings and drafts. Return False, and add nothing, if `path` is or has none."""
    candidates = path.glob("metadata.*") if path.is_dir() else [path]
    if not any(format_of(each) in TABLES for each in candidates):
        return False
    rows = _table_rows(path, filesystem.private_directory(scratch.resolve() / "table"), report)
    recordings = _Recordings(collection)
    seconds = {key: each.seconds for key, each in list(collection.state.texts.recordings.items())}
    clips, has_rows = set(collection.state.texts.archive_clips()), False
    while batch := list(itertools.islice(rows, _BATCH)):
        cancellation_check.get()()
        has_rows = True
        entries: list[Archived | Drafted] = []
        for new, _, draft in (each for each in batch if each[0].parts[0].clip not in clips):
            entry = recordings.entry_for(new)
            seconds[entry.key] = max(seconds.get(entry.key, 0), new.seconds)
            entries.append(replace(entry, seconds=seconds[entry.key]))
            entries += [Drafted(clip=new.parts[0].clip, text=draft)] if draft else []
            clips.add(new.parts[0].clip)
        parts.add_parts(collection, entries, {new.parts[0].clip: content for new, content, _ in batch})
        report(Busy(f"reading {path.name}: {pluralize(len(clips), 'part')}"))
    return has_rows


def _table_rows(path: Path, scratch: Path, report: Listener) -> Iterator[tuple[Archived, bytes, str]]:
    """Yield each row of a table as a recording with one part and no key, with its file's content and its draft."""

    def note(text: str) -> None:
        report(Note(text))

    with closing(open_source(str(path), ReadOptions(), scratch, note)) as table:
        for where, record in records_of(table):
            column = column_roles.find_transcript(record)
            sound = next((cell for cell in record.values() if isinstance(cell, values.Recording)), None)
            if not (column or (sound and sound.times)):
                return  # the table only lists whole recordings
            try:
                if sound is None:
                    raise InvalidDataError("its recording is missing")
                samples = sound.decode()
            except InvalidDataError as error:
                report(Notice(f"warning: left out {where}: {error}"))
                continue
            start = sound.span.start if sound.span else 0
            clip, content = files.encode_clip(samples)
            speaker = next((values.to_name(record[name]) for name in audio.speaker_columns(record)), "")
            part = ArchivePart(clip, start, round(start + len(samples) / RATE, 3), clean_text(speaker))
            name = clean_text(sound.name.replace("\\", "/")) or PurePosixPath(clip).name
            recording = Archived(key=0, name=name, source=sound.source, seconds=part.end, parts=(part,), is_whole=True)
            yield recording, content, clean_text(values.to_text(record.get(column)))


def draft_parts(collection: Collection, model: Callable[[], Path], name: str, threads: int, report: Listener) -> int:
    """Let a model draft each part that waits for a text, unless it has drafted that before. Return their number.

    Args:
        collection: The collection.
        model: Returns the folder of an exported speech model. It is called only if there is work to do.
        name: What the record calls the model, such as "job 3".
        threads: The CPU threads that compute.
        report: Receives the progress, and warnings.
    """
    waiting = (each for each in parts.list_parts(collection.state) if each.transcript.state is TextState.WAITING)
    clips = [
        each.clip for each in waiting if not (each.sentence or any(d.model == name for d in each.transcript.drafts))
    ]
    if not clips:
        return 0
    folder, done = model(), 0
    report(Busy("loading the model"))
    with running_model(folder, threads, report) as (drafter, pool, _):

        def draft(clip: str) -> Drafted | None:
            try:
                heard = hear_clip(drafter, files.read_clip(collection.path, clip))
            except files.DamagedFileError as error:
                if collection.state.has_clip(clip):  # and not merely withdrawn meanwhile
                    report(Notice(f"warning: {error}"))
                return None
            return Drafted(
                clip=clip, text=heard.text, confidence=heard.confidence and round(heard.confidence, 4), model=name
            )

        size = max(_BATCH, 4 * threads)
        for start in range(0, len(clips), size):
            batch, drafts = clips[start : start + size], []
            results = pool.map(draft, batch)
            for number in range(start + 1, start + len(batch) + 1):
                report(Busy(f"drafting part {number:,} of {len(clips):,}"))
                found = next(results)
                cancellation_check.get()()
                drafts += [found] if found else []
            parts.add_drafts(collection, drafts)
            done += len(drafts)
    write_texts_table(collection)
    return done


def hear_clip(drafter: Drafter, clip: audio.Clip) -> Utterance:
    """Return what a model hears in a clip, which is first cut into pieces like those that the model has learned."""
    sound = audio.to_waveform(clip)
    pieces = [] if is_steady(sound) else split_at_pauses(sound, drafter.clip_lengths)
    heard = [drafter.draft(each) for each in pieces if not is_steady(each)]
    text = clean_text(" ".join(text for text, _ in heard))
    return Utterance(0, len(clip) / RATE, text, [word for _, words in heard for word in words])
