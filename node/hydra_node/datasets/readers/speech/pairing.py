"""Find the recording that an annotation file belongs to.

The path in such a file is usually that of another computer, and the recording may since have been moved, converted, or
renamed together with its annotations. So the names decide, and among namesakes the folders. Recorders give the same
names in every session, which is why a match also says how close it is.
"""

import os
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import MediaLink
from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.file_lookup import NameIndex, folded
from hydra_node.system import file_names


class Pairing(NamedTuple):
    """The `recording` of some annotations, whose time 0 lies `offset` seconds into it.

    Of several files that claim one recording, those with the greatest `closeness` are right.
    """

    recording: Path
    offset: float
    closeness: tuple[bool, int]


def find_recording(file: Path, links: Sequence[MediaLink], sounds: NameIndex, *, by_own_name: bool) -> Pairing | None:
    """Return the recording of an annotation `file`, or None if it is not among the `sounds`.

    Args:
        file: The annotation file's path within the source.
        links: The recordings that it names.
        sounds: The source's recordings.
        by_own_name: Whether a recording that is named like the file may stand for those in the `links`.

    Raises:
        InvalidDataError: Recordings in several folders fit equally well.
    """
    found = []
    for rank, name, link in _names(file, links, by_own_name=by_own_name):
        written = _to_path(link.path)
        for path in sounds.exact(name) or sounds.similar(name):
            is_linked = bool(link.path) and os.path.normpath(file.parent / written) == str(path)
            closeness = is_linked or path.parent == file.parent, _shared(path.parent.parts, file.parent.parts)
            alike = max(_shared(path.parts[-2::-1], each.parts[-2::-1]) for each in (written, file))
            # Sound is preferred to a video, and a lossless format to a lossy one.
            order = closeness[0], -rank, is_linked, closeness[1], alike, -audio.SUFFIXES.index(path.suffix.lower())
            offset = _offset_of_copy(path, links) if rank else link.offset
            if offset is not None:
                found.append((order, Pairing(path, offset, closeness)))
    if not found:
        return None
    best = max(order for order, _ in found)
    first, *others = (pairing for order, pairing in found if order == best)
    rivals = {each.recording.as_posix() for each in (first, *others) if each.recording.name == first.recording.name}
    if len(rivals) > 1:
        raise InvalidDataError(
            f"cannot tell which recording {file.as_posix()} belongs to: {abbreviate(sorted(rivals))}",
            remedy="move it into the folder of its recording",
        )
    return first


def _names(file: Path, links: Sequence[MediaLink], *, by_own_name: bool) -> Iterator[tuple[int, str, MediaLink]]:
    """Yield the names that the recording may have, each after its rank and before the link that it comes from."""
    for link in links:
        yield 0, _to_path(link.path).name, link
        yield 1, _to_path(link.path).stem, link
    if by_own_name:
        name = PurePosixPath(file.name)
        while name.suffix:  # as in story.en.srt, or SayMore's story.wav.annotations.eaf
            name = PurePosixPath(name.stem)
            yield 2 + len(file.name) - len(name.name), name.name, MediaLink("")


def _offset_of_copy(recording: Path, links: Sequence[MediaLink]) -> float | None:
    """Return the offset of a recording that has been renamed or converted, or None if the `links` leave it open.

    A camera and a recorder were started at different times, and their files often differ only in the suffix.
    """
    is_video = recording.suffix.lower() in audio.VIDEO_SUFFIXES
    named = [each for each in links if folded(_to_path(each.path).stem) == folded(recording.stem)] or links
    alike = [each for each in named if (_to_path(each.path).suffix.lower() in audio.VIDEO_SUFFIXES) == is_video]
    # Sound may have been taken from a video, but no video from sound.
    offsets = {each.offset for each in alike or named} | ({0.0} if not links or (is_video and not alike) else set())
    return offsets.pop() if len(offsets) == 1 else None


def _to_path(written: str) -> Path:
    parts = written.removeprefix("file:").replace("\\", "/").split("/")
    return Path(*(part if part == ".." else file_names.escape(part) for part in parts if part not in ("", ".")))


def _shared(first: Sequence[str], second: Sequence[str]) -> int:
    """Return how many names two sequences of folders have in common at their start."""
    return len(os.path.commonprefix([list(map(folded, first)), list(map(folded, second))]))  # noqa: RUF071  lists
