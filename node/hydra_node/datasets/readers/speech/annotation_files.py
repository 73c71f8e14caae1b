"""Recognize the files that annotate recordings, and parse each by its format."""

import mmap
import re
from collections.abc import Sequence
from contextlib import suppress
from enum import IntEnum, auto
from pathlib import Path

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import (
    Annotations,
    MediaLink,
    drafts,
    elan,
    elan_text,
    kaldi,
    lab,
    praat,
    subtitles,
)
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.parsing.archives import explain_read_errors
from hydra_node.datasets.readers.parsing.files import File
from hydra_node.system import terminal

MAX_BYTES = 128 * 1024 * 1024
_START_BYTES = 8192
_LARGE_BYTES = 4 * 1024 * 1024
_TIME_VALUE = re.compile(rb'TIME_VALUE="(\d{1,15})"')
_STATES_ENCODING = re.compile(
    rb"""\s*+(?:<\?xml(?:[^>]*?\sencoding\s*=\s*["'](?P<name>[\w.-]+))?|WEBVTT|File type = "ooTextFile)"""
)
"""The start of a format that names its encoding, or else is in UTF-8."""


class AnnotationFormat(IntEnum):
    """A format of annotations. If a recording has several, the first is read, since the later are exported from it."""

    ELAN = auto()
    PRAAT = auto()
    KALDI = auto()
    ELAN_TEXT = auto()
    SUBTITLES = auto()
    LAB = auto()


_BY_SUFFIX = {
    ".eaf": AnnotationFormat.ELAN,
    ".textgrid": AnnotationFormat.PRAAT,
    ".srt": AnnotationFormat.SUBTITLES,
    ".vtt": AnnotationFormat.SUBTITLES,
}


def format_by_name(path: Path) -> AnnotationFormat | None:
    """Return the format of annotations that a file's name states, if any."""
    return AnnotationFormat.KALDI if path.name == kaldi.RECORDINGS_FILE else _BY_SUFFIX.get(path.suffix.lower())


def is_elan_text(path: Path, encoding: str = "") -> bool:
    """Return whether a file is ELAN's tab-delimited text, by its first lines."""
    if path.suffix.lower() not in (".txt", ".tsv", ".csv"):
        return False
    with explain_read_errors(path.name):
        return elan_text.is_export(_start_of(path, encoding))


def is_transcript_of_clip(path: Path, encoding: str = "") -> bool:
    """Return whether a file is a .lab file that holds only what is said in a recording."""
    return path.suffix.lower() == lab.SUFFIX and not lab.has_times(_start_of(path, encoding))


def _start_of(path: Path, encoding: str) -> str:
    with explain_read_errors(path.name), path.open("rb") as file:
        start = file.read(_START_BYTES)
    return start.decode(terminal.encoding_of(start, encoding), errors="replace")


def is_timed_text(path: Path, encoding: str = "") -> bool:
    """Return whether a text file that is named by itself is ELAN's export, and so no running text or table.

    Any table may have two columns of numbers. So this also takes ELAN's headings, or a recording of the same name.
    """
    if not is_elan_text(path, encoding):
        return False
    is_marked = elan_text.has_own_marks(_start_of(path, encoding))
    beside = (each for each in path.parent.iterdir() if each.suffix.lower() in audio.SUFFIXES)
    return (is_marked and path.suffix.lower() == ".txt") or any(each.stem == path.stem for each in beside)


def companions(path: Path) -> list[Path]:
    """Return the further files that are read together with an annotation file, whether or not they exist."""
    return [path.with_name(name) for name in kaldi.OTHER_FILES] if path.name == kaldi.RECORDINGS_FILE else []


def parse(file: File, form: AnnotationFormat, variant: str = "") -> Sequence[Annotations]:
    """Return the annotations of each recording that a file describes.

    Args:
        file: The file. For Kaldi, that is `wav.scp`.
        form: Its format.
        variant: What follows the recording's name in that of subtitles, such as "en" in story.en.srt.

    Raises:
        InvalidDataError: The file is malformed or too large, or is in another encoding.
    """
    with explain_read_errors(file.name):
        match form:
            case AnnotationFormat.ELAN:
                return [elan.parse(read_text(file))]
            case AnnotationFormat.PRAAT:
                return [praat.parse(read_text(file))]
            case AnnotationFormat.SUBTITLES:
                text = read_text(file)
                return [
                    subtitles.parse(text, drafts.TIER if drafts.is_draft_file(file.path) else variant or subtitles.TIER)
                ]
            case AnnotationFormat.ELAN_TEXT:
                return elan_text.parse(read_text(file))
            case AnnotationFormat.LAB:
                return [lab.parse(read_text(file))]
            case AnnotationFormat.KALDI:
                folder = file.name.removesuffix(kaldi.RECORDINGS_FILE)
                others = (File(path, folder + path.name, file.context) for path in companions(file.path))
                return kaldi.parse(
                    read_text(file), *(read_text(each) if each.path.is_file() else "" for each in others)
                )


def glance(file: File) -> tuple[Sequence[MediaLink], list[float]]:
    """Return the recordings and all times in seconds of a large .eaf file, in a small part of the time of `parse`.

    Both are empty for a small file, and for one whose faults only `parse` can name.
    """
    with explain_read_errors(file.name), file.path.open("rb") as binary:
        if not _LARGE_BYTES < file.path.stat().st_size <= MAX_BYTES:
            return (), []
        with mmap.mmap(binary.fileno(), 0, access=mmap.ACCESS_READ) as content:
            start, end = content.find(b"<TIME_ORDER>", 0, _LARGE_BYTES), content.find(b"</TIME_ORDER>")
            if not 0 < start < end:
                return (), []
            try:
                media = elan.parse(content[:start].decode("utf-8-sig") + "</ANNOTATION_DOCUMENT>").media
            except ValueError:
                return (), []
            return media, [int(each) / 1000 for each in _TIME_VALUE.findall(content, start, end)]


def read_text(file: File) -> str:
    """Return the content of an annotation file. Raises InvalidDataError if it is too large, or is no text.

    `--encoding` may be meant for other files. So it applies to ELAN, Praat and WebVTT only if the file is not valid in
    the encoding that it or its format states.
    """
    if file.path.stat().st_size > MAX_BYTES:
        raise InvalidDataError(f"{file.name} exceeds {MAX_BYTES // 2**20} MiB", remedy="divide it into several files")
    with file.path.open("rb") as binary:
        start = binary.read(_START_BYTES)
    if start.startswith(b"ooBinaryFile"):
        raise InvalidDataError(f"{file.name} is in Praat's binary form", remedy=praat.SAVE_AS_TEXT)
    if stated := _STATES_ENCODING.match(start):
        name = (stated["name"] or b"utf-8").decode()
        # A declaration that can be read byte by byte is not in UTF-16, whatever it says.
        with suppress(UnicodeError, LookupError):  # `as_text` then reads the file, or names the faulty line
            return file.path.read_bytes().decode("utf-8" if name.lower().startswith("utf") else name)
    with file.as_text() as text:
        return text.read()
