"""Find the times of an annotation's words with an earlier job's recognizer, so that a long one can be cut."""

import math
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import cache, partial
from pathlib import Path

import numpy as np

from hydra_node.datasets import audio
from hydra_node.datasets.annotations import Segment, cutting, marks
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.models.exported.ctc_decoding import DECODING_FILE, Recognizer, without_pauses
from hydra_node.models.exported.recognizer import FRAME, RATE, find_pieces
from hydra_node.models.speech.alignment import FRAME_SECONDS, time_words
from hydra_node.models.speech.alphabet import Spelling, frames_needed
from hydra_node.models.speech.recognizers import load_ctc

MAX_SECONDS = 180
"""The longest annotation that is aligned. The memory for that grows with the square of its length."""
MIN_CONFIDENCE = 0.1
"""The model's mean probability for a text's letters, below which the text is taken to be about other speech."""
_MARGIN_SECONDS = 0.2  # around a word, since a model marks its first and last letters only briefly


@contextmanager
def aligning_with(model: str | Path | None) -> Iterator[None]:
    """Let annotations that are read in this context be cut with a `model`, if that is the export of a CTC job.

    The model is loaded only if an annotation is too long.
    """
    folder = Path(model or "").expanduser()
    is_usable = bool(model) and (folder / DECODING_FILE).is_file()
    token = cutting.aligner.set(partial(_align, cache(partial(load_ctc, folder))) if is_usable else None)
    try:
        yield
    finally:
        cutting.aligner.reset(token)


def _align(load: Callable[[], Recognizer], recording: Path, segment: Segment) -> list[Segment]:
    if segment.end - segment.start > MAX_SECONDS:
        return []
    edges = np.linspace(segment.start, segment.end, math.ceil((segment.end - segment.start) / audio.MAX_SECONDS) + 1)
    try:
        with recording.open("rb") as file, closing(audio.AudioFile(file)) as opened:
            clips = [opened.decode(audio.Excerpt(*edges[at : at + 2].tolist())) for at in range(len(edges) - 1)]
    except InvalidDataError:  # the annotation is then named among those that are left out
        return []
    return find_words(load(), audio.to_waveform(np.concatenate(clips)), segment)


def find_words(recognizer: Recognizer, sound: np.ndarray, segment: Segment) -> list[Segment]:
    """Return the words of a segment with their times, given its `sound`, or none if the model does not hear them."""
    letters = recognizer.letters
    spelling = Spelling.of([segment.text])._replace(uses_capitals=any(map(str.isupper, letters)))
    written: list[str] = []
    spelled: list[str] = []
    pending = ""  # words of which the model knows no letter go with the next
    for word in marks.blank(segment.text).split():
        pending = f"{pending} {word}".strip()
        if known := "".join(each for each in spelling.spell(word) if each in letters and each != " "):
            written, spelled, pending = [*written, pending], [*spelled, known], ""
    heard, times = _listen(recognizer, sound)
    if len(written) < 2 or " " not in letters or frames_needed(" ".join(spelled)) > len(heard):
        return []
    written[-1] = f"{written[-1]} {pending}".strip()
    words = time_words(heard, letters, " ".join(spelled), 0)
    if np.mean([math.log(max(each.confidence, 1e-9)) for each in words]) < math.log(MIN_CONFIDENCE):
        return []
    frames = np.array([(each.start, each.end - FRAME_SECONDS) for each in words]) / FRAME_SECONDS
    starts, ends = (segment.start + times[np.rint(frames).astype(int).clip(0, len(times) - 1)]).T
    middles = np.r_[segment.start, (ends[:-1] + starts[1:]) / 2, segment.end]
    starts, ends = np.maximum(starts - _MARGIN_SECONDS, middles[:-1]), np.minimum(ends + _MARGIN_SECONDS, middles[1:])
    return list(map(Segment, starts.tolist(), ends.tolist(), written, strict=True))


def _listen(recognizer: Recognizer, sound: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the model's probabilities (frames, letters) for the speech in a long sound, and each frame's time."""
    pause = np.array([[each in ("", " ") for each in recognizer.letters]] * 5, np.float32) / 2
    heard, times = [pause[:0]], [np.zeros(0)]
    for begin, _, _, stop in find_pieces(sound, recognizer.settings["clip_lengths"]):
        piece = sound[begin * FRAME : stop * FRAME]
        found, used = recognizer.hear(piece), without_pauses(piece)
        # The head drops frames, and a short clip is padded, both by as much at either end.
        first = (begin * FRAME + (used.start + used.stop) / 2) / RATE - FRAME_SECONDS * len(found) / 2
        heard += [found, pause]
        times.append(first + FRAME_SECONDS * np.arange(len(found) + len(pause)))
    return np.concatenate(heard), np.concatenate(times)
