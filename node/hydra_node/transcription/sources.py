"""Turn the files and folders that a user names into the recordings to transcribe, and the file to write for each."""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import elan
from hydra_node.datasets.annotations.tiers import UnclearTiersError
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.file_lookup import NameIndex
from hydra_node.datasets.readers.parsing.archives import explain_read_errors
from hydra_node.datasets.readers.parsing.files import File, SourceContext
from hydra_node.datasets.readers.speech import annotation_files, pairing
from hydra_node.transcription import TranscriptFormat
from hydra_node.transcription.elan_filling import ElanForm

_enclosures: list[Path] = []  # for the whole process, since a client does its work in other threads


class RecordingSource(NamedTuple):
    """A `recording` to transcribe, the `name` by which messages call it, and the `target` file for its drafts.

    If the drafts go into a copy of the ELAN file `original`, its time 0 lies `offset` seconds into the recording.
    """

    name: str
    recording: Path
    target: Path
    original: Path | None = None
    offset: float = 0


@contextmanager
def enclosed(folder: Path) -> Iterator[None]:
    """Within the block, let the .eaf files in `folder` link only to recordings that are in that folder too.

    Use it for an upload or an unpacked archive. Its author could otherwise name any recording on this computer.
    """
    folder = Path(os.path.abspath(folder))  # noqa: PTH100  as in `find_sources`
    _enclosures.append(folder)
    try:
        yield
    finally:
        _enclosures.remove(folder)


def read_form(file: Path, tiers: Sequence[str]) -> ElanForm:
    """Read an .eaf file in order to fill some `tiers`, or else its transcript. Raises InvalidDataError."""
    with explain_read_errors(file.name):
        text = annotation_files.read_text(File(file, file.name, SourceContext(print, ReadOptions(), lambda _: "")))
        try:
            return ElanForm(text, tiers)
        except UnclearTiersError as error:
            raise InvalidDataError(
                f"{file.name}: cannot tell which tier is the transcript, and not a translation "
                f"({abbreviate(error.names)})",
                remedy="pass --tier with the name of the tier for what is said; name several if each speaker has one",
            ) from None


def find_sources(
    paths: Sequence[Path], out: Path, form: TranscriptFormat, tiers: Sequence[str], note: Callable[[str], object]
) -> list[RecordingSource]:
    """Return what to transcribe for some files and folders. A folder's structure is repeated in `out`.

    An .eaf file that has segments stands for its recording, so that only its empty segments are drafted.

    Raises:
        InvalidDataError: A path does not exist, nothing is a recording, or an .eaf file cannot be filled.
    """
    for path in paths:
        if not path.exists():
            raise InvalidDataError(f"there is no file or folder {path}", remedy="check the name")
    paths, out = [Path(os.path.abspath(each)) for each in paths], Path(os.path.abspath(out))  # noqa: PTH100  keeps links
    files = list(dict.fromkeys(file for path in paths for file in _files_in(path, out)))
    root = Path(os.path.commonpath([each if each.is_dir() else each.parent for each in paths]))
    recordings = [each for each in files if each.suffix.lower() != ".eaf"]
    documents = [each for each in files if each.suffix.lower() == ".eaf"]
    if form is not TranscriptFormat.EAF:
        if named := [each.name for each in documents if each in paths]:
            remedy = "omit --format, or name its recording instead"
            raise InvalidDataError(f"{named[0]} can be filled only as an .eaf", remedy=remedy)
        documents = []
    sources, annotated = [], set()
    for file in documents:
        name, document = file.relative_to(root), read_form(file, tiers)
        found = _find_recording(file, document, recordings)
        if found is None:
            note(f"WARNING: cannot find the recording of {name}; put it into the same folder, under the same name")
        elif not any(tier.segments for tier in document.annotations.tiers):
            recordings = list(dict.fromkeys([*recordings, found.recording]))
        else:
            annotated.add(found.recording.with_suffix(""))  # a video beside its sound is the same recording
            sources += _to_fill(
                RecordingSource(str(name), found.recording, out / name, file, found.offset), document, note
            )
    if not (annotated or recordings):
        raise InvalidDataError(f"there is no recording in {', '.join(map(str, paths))}", expected=audio.FORMATS)
    plain = [each for each in recordings if each.with_suffix("") not in annotated]
    names = [each.relative_to(root) if each.is_relative_to(root) else Path(each.name) for each in plain]
    stems = Counter(str(each.with_suffix("")).casefold() for each in [*names, *(Path(each.name) for each in sources)])
    for recording, name in zip(plain, names, strict=True):
        stem = name if stems[str(name.with_suffix("")).casefold()] > 1 else name.with_suffix("")
        sources.append(RecordingSource(str(name), recording, out / f"{stem}{form.suffix}"))
    return sources


def _to_fill(source: RecordingSource, document: ElanForm, note: Callable[[str], object]) -> list[RecordingSource]:
    """Return the source for an .eaf file, unless that has nothing to fill."""
    if not document.gaps:
        advice = "name another tier with --tier, or for a new draft only the recording"
        note(f"left out {source.name}, which has no empty segment in its transcript; {advice}")
        return []
    if source.target == source.original:
        raise InvalidDataError(f"a filled copy would replace {source.name}", remedy="name another folder as --out")
    return [source]


def _files_in(path: Path, out: Path) -> Iterator[Path]:
    if not path.is_dir():
        yield path
        return
    for file in sorted(path.rglob("*")):
        is_hidden = any(part.startswith(".") or part == "__MACOSX" for part in file.relative_to(path).parts)
        is_own = file.suffix.lower() == ".eaf" and out.is_relative_to(path) and file.is_relative_to(out) and out != path
        if file.suffix.lower() in (*audio.SUFFIXES, ".eaf") and file.is_file() and not (is_hidden or is_own):
            yield file


def _find_recording(file: Path, document: ElanForm, recordings: Sequence[Path]) -> pairing.Pairing | None:
    """Look for the recording of an .eaf file where that says it is, beside it, and among the other `recordings`."""
    links = document.annotations.media
    linked = [Path(os.path.normpath(file.parent / elan.local_path(each.path))) for each in links]
    for folder in filter(file.is_relative_to, _enclosures.copy()):
        # Before the disk is asked, since Windows would connect to any computer that a path names.
        linked = [each for each in linked if each.is_relative_to(folder)]
    near = [each for each in (*linked, *file.parent.iterdir()) if each.suffix.lower() in audio.SUFFIXES]
    sounds = dict.fromkeys([*filter(os.path.isfile, near), *recordings])
    return pairing.find_recording(file, links, NameIndex(sounds), by_own_name=True)
