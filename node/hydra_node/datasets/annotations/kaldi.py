"""Parse the files of a Kaldi data folder, which are described at https://kaldi-asr.org/doc/data_prep.html.

In place of a path, `wav.scp` may have a shell command that writes the sound. No such command is ever run. If one only
converts a file to WAV, that file is the recording.
"""

import math
import re
from collections import defaultdict

from hydra_node.datasets.annotations import Annotations, MediaLink, Segment, Tier, one_line, split_lines

RECORDINGS_FILE = "wav.scp"
OTHER_FILES = ("text", "segments", "utt2spk")
"""The files beside `RECORDINGS_FILE` that `parse` takes, in the order of its arguments."""
TIER = "text"

# Any other option, such as sox's `speed` or `remix`, may change the times or choose a channel.
_OPTION = (
    r"(?:-[tf] (?:wav|flac|mp3)|-[rbc] ?\d+k?|-a[rcb] \d+k?|-e [a-z-]+|-(?:acodec|c:a) pcm_\w+|-(?:v|loglevel) [a-z]+"
    r"|(?:rate|channels) \d+k?|-[cdsiyqGRD]+|-V\d|-vn|-nostdin|-hide_banner|--(?:silent|decode|stdout)|pipe:1?|-)"
)
_PROGRAM = rf"(?:flac|sox|ffmpeg|cat)(?: {_OPTION})*|sph2pipe(?: -f (?:wav|rif)| -p)*"
_CONVERSION = re.compile(rf"""(?:\S*/)?(?:{_PROGRAM}) ("[^"]+"|'[^']+'|[^\s|;&$`]+\.\w+)(?: {_OPTION})* ?\|""")
_MAX_COMMAND = 1000


def parse(recordings: str, text: str, segments: str = "", utt2spk: str = "") -> list[Annotations]:
    """Return the annotations of each recording, given the contents of `wav.scp` and of the files named like the rest.

    Without `segments`, each utterance is a whole recording.

    Raises:
        ValueError: A file is malformed, or refers to something that another lacks.
    """
    paths, speakers = _entries(RECORDINGS_FILE, recordings), _entries("utt2spk", utt2spk)
    places = _entries("segments", segments)
    found = defaultdict(list)
    for utterance, words in _entries("text", text).items():
        if places and utterance not in places:
            raise ValueError(f"text has the utterance {utterance[:80]!r}, which segments lacks")
        recording, start, end = _place(utterance, places[utterance]) if places else (utterance, 0.0, math.inf)
        if recording not in paths:
            raise ValueError(f"{RECORDINGS_FILE} lacks the recording {recording[:80]!r}")
        speaker = speakers.get(utterance, "")
        # Kaldi advises to make each utterance its own speaker if the real ones are unknown.
        found[recording].append(Segment(start, end, one_line(words), "" if speaker == utterance else speaker, TIER))
    return [Annotations([Tier(TIER, sorted(each))], [MediaLink(_path(paths[name]))]) for name, each in found.items()]


def _entries(name: str, text: str) -> dict[str, str]:
    """Return the rest of each line of a file by the line's first word."""
    entries: dict[str, str] = {}
    for number, line in enumerate(split_lines(text), 1):
        if line.strip():
            key, *rest = line.split(maxsplit=1)
            if key in entries:
                raise ValueError(f"{name}, line {number}: {key[:80]!r} is repeated")
            entries[key] = "".join(rest).strip()
    return entries


def _place(utterance: str, entry: str) -> tuple[str, float, float]:
    try:
        recording, start, end = entry.split()
        return recording, float(start), math.inf if float(end) == -1 else float(end)
    except ValueError as error:
        raise ValueError(f"segments needs a recording, a start and an end after {utterance[:80]!r}") from error


def _path(entry: str) -> str:
    if not entry.endswith("|"):
        return entry
    if conversion := len(entry) < _MAX_COMMAND and _CONVERSION.fullmatch(one_line(entry)):
        return conversion[1].strip("\"'")
    raise ValueError(
        f"it has the command {entry[:120]!r}, and Hydra runs none; save its output as a file, and name that instead"
    )
