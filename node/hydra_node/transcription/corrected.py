"""Write the annotation file of each recording in a collection's archive, with the texts that people have checked.

No draft passes for a person's text. ELAN and Praat get the drafts on tiers of their own, and a table in a column of its
own. Subtitles and plain text have only what a person has checked.
"""

import re
from collections import defaultdict
from itertools import groupby, pairwise
from pathlib import Path, PurePosixPath

from hydra_node.collection import parts
from hydra_node.collection.entries import Archived
from hydra_node.collection.folder import Collection
from hydra_node.collection.texts import TextBook, TextState, Transcript
from hydra_node.datasets.annotations import drafts
from hydra_node.errors import HydraError
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.transcription import TranscriptFormat, Utterance, formats
from hydra_node.transcription.elan_filling import ElanForm, media_link

WRITTEN_TIER = "transcript"
UNCHECKED_MARK = "[…]"
_TIERS = {TextState.WRITTEN: WRITTEN_TIER, TextState.ACCEPTED: drafts.ACCEPTED_TIER}


def write_transcripts(collection: Collection, out: Path, form: TranscriptFormat) -> list[Path]:
    """Write a file for each of a collection's archived recordings into the new folder `out`, and return the files.

    A recording that came with an ELAN file gets a filled copy of that, whatever the `form`. Blocking.

    Raises:
        HydraError: `out` exists, or the collection has no archive.
    """
    texts = collection.state.texts
    if not texts.recordings:
        remedy = (
            f"for the texts of what people have recorded, run: hydra-node dataset pull campaign:{collection.number}"
        )
        raise HydraError(f"collection {collection.number} has no recordings of your own", remedy=remedy)
    names: dict[str, Path] = {}
    with atomic_create(out) as folder:
        for recording in list(texts.recordings.values()):
            own_form = TranscriptFormat.EAF if recording.document or _overlaps(recording, form) else form
            name = _free_name(recording, own_form.suffix, names)
            file = folder / name
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(content := _render(recording, texts, own_form))
            has_drafts = any(texts.of(each.clip).state is TextState.ACCEPTED for each in recording.parts)
            if has_drafts and own_form in (TranscriptFormat.SRT, TranscriptFormat.VTT):
                drafts.record_file(file, content)
    return [out / each for each in names.values()]


def _overlaps(recording: Archived, form: TranscriptFormat) -> bool:
    """Return whether a recording's parts overlap, as those from a table may, although a TextGrid is wanted."""
    ordered = sorted(recording.parts, key=lambda each: each.start)
    return form is TranscriptFormat.TEXTGRID and any(a.end > b.start for a, b in pairwise(ordered))


def _free_name(recording: Archived, suffix: str, taken: dict[str, Path]) -> Path:
    """Return a path within the folder that no other recording has `taken`, and take it."""
    # A record may come from somebody else's backup.
    steps = (re.sub(r'[<>:"\\|?*]', "_", each).strip(". ") for each in recording.name.split("/"))
    path = Path(*[each for each in steps if each] or ["recording"])
    name, count = path.with_name(f"{path.stem}{suffix}"), 1
    while str(name).casefold() in taken:
        count += 1
        name = path.with_name(f"{path.stem} ({count}){suffix}")
    return taken.setdefault(str(name).casefold(), name)


def _render(recording: Archived, texts: TextBook, form: TranscriptFormat) -> bytes:
    if recording.document:
        return _filled(recording, texts)
    ordered = sorted(recording.parts, key=lambda each: each.start)
    if form is TranscriptFormat.CSV:
        return parts.to_csv(
            parts.Part(each.clip, texts.of(each.clip), recording.name, each.start, each.end) for each in ordered
        )
    has_tiers = form in (TranscriptFormat.EAF, TranscriptFormat.TEXTGRID)
    utterances = []
    for part in ordered:
        transcript = texts.of(part.clip)
        if tier := _TIERS.get(transcript.state):
            utterances.append(Utterance(part.start, part.end, transcript.text, tier=tier))
        elif has_tiers and transcript.state is not TextState.UNUSABLE:
            utterances.append(Utterance(part.start, part.end, transcript.draft))
    link = media_link(Path(PurePosixPath(recording.name).name), None)
    return formats.render(form, utterances, max([recording.seconds, *(each.end for each in ordered)]), link)


def _filled(recording: Archived, texts: TextBook) -> bytes:
    """Return the organizer's own ELAN file with what people have checked of each empty segment.

    A segment with an unchecked stretch counts as a draft, so that no job takes its text for all that is said.
    """
    by_gap = defaultdict[tuple[str, str], list[Transcript]](list)
    for part in recording.parts:
        if part.annotation:
            by_gap[part.tier, part.annotation].append(texts.of(part.clip))
    states = {gap: {each.state for each in found} - {TextState.UNUSABLE} for gap, found in by_gap.items()}
    checked = {gap: _joined(found) for gap, found in by_gap.items() if states[gap] & {*_TIERS}}
    written = {gap for gap in by_gap if states[gap] == {TextState.WRITTEN}}
    tiers = list(dict.fromkeys(part.tier for part in recording.parts))
    return ElanForm(recording.document, tiers).filled(checked, None, written, label=drafts.ACCEPTED_TIER)


def _joined(transcripts: list[Transcript]) -> str:
    """Return the texts of a segment's parts, with one mark for each stretch that nobody has checked."""
    spoken = (each for each in transcripts if each.state is not TextState.UNUSABLE)
    runs = groupby(spoken, lambda each: each.state in _TIERS)
    return " ".join(" ".join(each.text for each in run) if is_checked else UNCHECKED_MARK for is_checked, run in runs)
