"""Turn a corpus of read sentences into what the linguist of `benchmarks.story` has, and into a test that stays apart.

Half of the training recordings are joined into long ones with ELAN files, and the phones send the others. A *new*
speaker has no training recording. Half of that speaker's sentences become a long recording without any annotation.
"""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import msgspec
import numpy as np
import pympi

from harness.recognizers import Recordings
from hydra_node.datasets import audio

CLIPS_IN_A_FILE = 100
PAUSE_SAMPLES = audio.SAMPLE_RATE
_ROOM_NOISE = 8  # of 32,768
_SPEECH_DECIBELS = 25  # below a clip's loudest hundredth of a second
_FRAME = audio.SAMPLE_RATE // 100
_UNHEARD_SAMPLES = audio.SAMPLE_RATE // 10  # of a sentence, which a cut may take without taking a word


class Division(NamedTuple):
    """The recordings that are `annotated` in ELAN, sent by `phones`, left `untranscribed`, and kept for the `test`."""

    annotated: Recordings
    phones: Recordings
    untranscribed: Recordings
    test: Recordings


class Sentence(NamedTuple):
    """A `text` that is spoken from the sample `start` to the sample `end` of a long recording."""

    start: int
    end: int
    text: str


@dataclass(frozen=True)
class Fieldwork:
    """The files of a `Division` in a `folder`."""

    folder: Path

    @property
    def archive(self) -> Path:
        """The folder of long recordings with their ELAN files."""
        return self.folder / "archive"

    @property
    def untranscribed(self) -> Path:
        """The long recording of the new speaker."""
        return self.folder / "interview.wav"

    def write(self, division: Division) -> None:
        """Write all files."""
        self.archive.mkdir(parents=True, exist_ok=True)
        annotated = division.annotated
        for speaker in sorted(set(annotated.speakers)):
            rows = [row for row, each in enumerate(annotated.speakers) if each == speaker]
            for number, start in enumerate(range(0, len(rows), CLIPS_IN_A_FILE), 1):
                session = select(annotated, rows[start : start + CLIPS_IN_A_FILE])
                _write_session(session, self.archive / f"{speaker}-{number}.wav")
        sound, sentences = _join(division.untranscribed)
        self.untranscribed.write_bytes(audio.encode(sound))
        spoken = [_without_silence(each, sound) for each in sentences]
        (self.folder / "interview.json").write_bytes(msgspec.json.encode(spoken))
        by_sentence = zip(map(sentence_key, division.phones.texts), map(str, division.phones.paths), strict=True)
        (self.folder / "phones.json").write_bytes(msgspec.json.encode(dict(by_sentence)))

    def recordings_by_sentence(self) -> dict[str, Path]:
        """Return the file with which a phone answers each sentence, by its `sentence_key`."""
        files = msgspec.json.decode((self.folder / "phones.json").read_bytes(), type=dict[str, str])
        return {sentence: Path(file) for sentence, file in files.items()}

    def said_in(self, part: bytes) -> str | None:
        """Return what is said in a `part` of the untranscribed recording, which is given as `audio.to_bytes` has it.

        A script cannot hear, so it looks for the samples. The result is None if the part begins or ends in a sentence,
        since the corpus has no times of words.
        """
        recording = self.untranscribed.read_bytes()
        header = len(audio.encode(np.zeros(0, np.int16)))
        start = (recording.index(part) - header) // 2
        end = start + len(part) // 2
        sentences = msgspec.json.decode((self.folder / "interview.json").read_bytes(), type=list[Sentence])
        heard = [each for each in sentences if min(end, each.end) - max(start, each.start) > _UNHEARD_SAMPLES]
        if any(max(start - each.start, each.end - end) > _UNHEARD_SAMPLES for each in heard):
            return None
        return " ".join(each.text for each in heard)


def sentence_key(text: str) -> str:
    """Return a sentence in a form that does not depend on its spacing, or on the encoding of its letters."""
    return " ".join(unicodedata.normalize("NFC", text).split())


def select(recordings: Recordings, rows: Sequence[int]) -> Recordings:
    """Return the recordings in some `rows`."""
    return Recordings._make([column[row] for row in rows] for column in recordings)


def divide(train: Recordings, test: Recordings, most_tested: int) -> Division:
    """Divide a corpus. Of each speaker in `test`, at most `most_tested` recordings are tested, and as many drafted.

    No tested sentence is trained on or drafted, from whichever speaker.

    Raises:
        ValueError: `test` has no new speaker.
    """
    # A phone is given a sentence and not a recording, so it can send only one recording of each.
    last_row_of = {sentence_key(text): row for row, text in enumerate(train.texts)}
    on_phones = sorted(last_row_of.values())[::2]
    annotated = sorted(set(range(len(train.texts))) - set(on_phones))

    keys = list(map(sentence_key, test.texts))
    is_new = [each not in train.speakers for each in test.speakers]
    of_heard = {key for key, new in zip(keys, is_new, strict=True) if not new}
    drafted = set([key for key in dict.fromkeys(keys) if key not in of_heard][::2])
    if not drafted:
        raise ValueError("the story needs a speaker in test/metadata.csv who is not in train/metadata.csv")
    untranscribed = (row for row, key in enumerate(keys) if key in drafted)
    tested = (row for row, key in enumerate(keys) if key not in drafted and key not in last_row_of)
    return Division(
        select(train, annotated),
        select(train, on_phones),
        _first_of_each_speaker(test, untranscribed, most_tested),
        _first_of_each_speaker(test, tested, most_tested),
    )


def _first_of_each_speaker(recordings: Recordings, rows: Iterable[int], most: int) -> Recordings:
    counts, chosen = Counter[str](), []
    for row in rows:
        counts[recordings.speakers[row]] += 1
        chosen += [row] if counts[recordings.speakers[row]] <= most else []
    return select(recordings, chosen)


def _join(recordings: Recordings) -> tuple[audio.Clip, list[Sentence]]:
    """Return one recording of all clips with quiet pauses between them, and where each clip lies in it."""
    random = np.random.default_rng(0)
    sounds, sentences, end = [], [], 0
    for path, text in zip(recordings.paths, recordings.texts, strict=True):
        clip = audio.decode(path.read_bytes())
        sounds += [random.normal(0, _ROOM_NOISE, PAUSE_SAMPLES).astype(np.int16), clip]
        start, end = end + PAUSE_SAMPLES, end + PAUSE_SAMPLES + len(clip)
        sentences.append(Sentence(start, end, text))
    return np.concatenate(sounds), sentences


def _without_silence(sentence: Sentence, sound: audio.Clip) -> Sentence:
    frames = (sentence.end - sentence.start) // _FRAME
    power = sound[sentence.start :][: frames * _FRAME].reshape(frames, _FRAME).var(axis=1)
    first, last = np.flatnonzero(power > power.max() / 10 ** (_SPEECH_DECIBELS / 10))[[0, -1]].tolist()
    return Sentence(sentence.start + first * _FRAME, sentence.start + (last + 1) * _FRAME, sentence.text)


def _write_session(recordings: Recordings, file: Path) -> None:
    """Write one speaker's clips as a long recording, and an ELAN file beside it."""
    sound, sentences = _join(recordings)
    file.write_bytes(audio.encode(sound))
    speaker = recordings.speakers[0]
    document = pympi.Eaf()
    document.remove_tier("default")
    document.add_linked_file(file.name, f"./{file.name}", "audio/x-wav")
    document.add_tier(f"tx@{speaker}", part=speaker)
    for start, end, text in sentences:
        document.add_annotation(f"tx@{speaker}", *(1000 * each // audio.SAMPLE_RATE for each in (start, end)), text)
    file.with_suffix(".eaf").unlink(missing_ok=True)  # or pympi would keep it as a backup
    document.to_file(str(file.with_suffix(".eaf")))
