"""Decide which rows a job holds out for validation, and which recordings a published dataset offers as its test.

A random split changes whenever a row is added. A later job would then train on rows that scored an earlier one, and
their scores could not be compared. So each row gets a key, which is a hash of its input, and a row is held out if its
key lies in the lowest tenth of all possible keys. Neither the other rows, the model nor the seed play a part, and
rows with the same input always land on the same side.

A speech recognizer must work for new voices and new sentences. `_split_speech` therefore applies the same rule to
speakers and to transcripts, instead of to clips. The parts of one long recording share a room, a microphone and a
topic, so with too few speakers, whole recordings are held out instead. Such parts are divided apart from the clips that
stand alone, so that adding an archive changes nothing about the others. A draft that a person has left unchanged is
never held out, since the model that wrote it would be scored on its own words.

If several people read each sentence, that wastes a fifth of the recordings, which have a held-out voice or a held-out
sentence, but not both. A campaign avoids this by giving the *test sentences*, which `is_test_sentence` names, only to
a tenth of its people. No list of those people is needed afterwards, because their recordings show who they are.
"""

import hashlib
import math
import unicodedata
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import ArrayLike, NDArray

from hydra_node.datasets import sharded
from hydra_node.datasets.audio import DRAFT_COLUMN, RECORDING_COLUMN, speaker_columns
from hydra_node.datasets.audio.pseudonyms import Pseudonyms, fold
from hydra_node.datasets.columns import Column, Row, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.values import name_of
from hydra_node.datasets.row_keys import row_key
from hydra_node.datasets.sides import Sides
from hydra_node.system.terminal import pluralize

DEFAULT_SHARE = 0.1
MIN_SPEAKERS = 5
"""The fewest speakers that a speech dataset needs for whole speakers to be held out for validation.

With fewer, holding one out would take too large a part of the voices from training. The same holds for recordings.
"""
MIN_SENTENCES = 30
"""The number of different transcripts below which speech data with many repetitions counts as a fixed vocabulary.

Examples are digits or commands. The model must learn all of those, so no sentence is held out for validation.
"""
_EXCESS_SHARE = 0.25  # by which the held-out rows may exceed their intended share, since copies come as a whole
_MIN_HELD_OUT = 0.25  # of the intended rows. The hash may choose only a recording of a few words.
_CHANCE_DEVIATIONS = 3.5  # which one honest dataset in thousands exceeds
_MIN_TEST_CLIPS = 4  # fewer test sentences may have come to a speaker by chance
_GREETING_CHARACTERS = 12
_KNOWN_VOICES = "the held-out speakers were also trained on, so new voices will do worse"
_ALL_LEARNED = "holding out no row, because the model has learned them in an earlier job; to score it, use --test"
_UNSTABLE = "adding rows can change which ones are held out, so this score cannot be compared with another job's"

Keys = NDArray[np.uint64]
"""A hash for each row, of shape (rows,). Rows with equal keys stay on the same side of a split."""


@dataclass(frozen=True)
class Split:
    """The division of a dataset's rows into those that a job may train on and those that it holds out for validation.

    Attributes:
        keys: The hash of each row's input, which has decided its side.
        training: The indices of the training rows, in ascending order.
        validation: The indices of the held-out rows, ordered by key, so that the first ones are a random sample.
        caveat: What limits the meaning of a validation score, as a clause for the sponsor. Usually empty.
        speakers: For speech, the number of held-out speakers, of whom no recording is trained on.
        speaker_names: For speech, the speaker of each row of the dataset, or "" where that is unknown.
        left_out: The number of rows that a job has taken out of both parts, because their labels are extreme.
        rows: The hash by which each row is recognized in another dataset.
        earlier: The sides of the model from which the job starts.
    """

    keys: Keys
    training: NDArray[np.int64]
    validation: NDArray[np.int64]
    caveat: str = ""
    speakers: int = 0
    speaker_names: Sequence[str] = ()
    left_out: int = 0
    rows: Keys = field(default_factory=lambda: np.zeros(0, np.uint64))
    earlier: Sides = field(default_factory=Sides)

    @property
    def sides(self) -> Sides:
        """What the job's model will have learned, and what it is scored on. Only `split_dataset` provides this."""
        return self.earlier.after(self.rows[self.training], self.rows[self.validation])


class _Speech(NamedTuple):
    """The keys of each row's clip, sentence, speaker and long recording, and whether its text is an accepted draft.

    Unknown speakers count as one. A clip that is no part of a longer recording has the key 0 for that.
    """

    clips: Keys
    sentences: Keys
    speakers: Keys
    sources: Keys
    is_draft: NDArray[np.bool_]


def split_dataset(
    data: sharded.DatasetReader, share: float | None, pseudonyms: Pseudonyms | None = None, earlier: Sides | None = None
) -> Split:
    """Divide a dataset into training and validation rows by a hash of each row's content. All rows are read once.

    Args:
        data: The rows to split. Recordings are split by speaker and by sentence where that is possible.
        share: The fraction of the rows to hold out, or None for a tenth. The actual fraction varies by chance.
        pseudonyms: Knows the names behind the speakers' pseudonyms. The names decide, so that no secret does.
        earlier: The sides of the model that is trained further. No row that it has learned is held out.

    Raises:
        InvalidDataError: A `share` is given, but all rows have the same input.
    """
    earlier = earlier or Sides()
    if data.has_recordings:
        speech, names = _read_speech(data, pseudonyms)
        split = _split_kinds(speech, partial(_split_speech, share=share))
        return _keep_sides(replace(split, speaker_names=names, rows=speech.clips, earlier=earlier), speech)
    inputs = [column for column in data.columns if column.role in ("input", "prompt")]
    # A pretrained model reads only the texts or photos, so rows that differ in nothing else are copies to it.
    media = [column for column in inputs if column.kind in ("text", "messages", "image")]
    columns = sorted(media or inputs, key=lambda column: column.name)
    keys = np.fromiter((_input_key(columns, row) for row in data), np.uint64)
    return _keep_sides(replace(split_by_keys(keys, share), rows=keys, earlier=earlier))


def _keep_sides(split: Split, speech: _Speech | None = None) -> Split:
    """Return `split` or, if that sets aside a row which the model has learned, a split that keeps the earlier sides.

    If none of the earlier held-out rows is left, the split holds out those of its own that are new to the model.
    """
    is_learned, indices = split.earlier.is_learned(split.rows), np.arange(len(split.rows))
    if np.isin(indices[is_learned], split.training).all():
        return split
    is_held_out = split.earlier.is_held_out(split.rows)
    if not is_held_out.any():
        is_held_out = np.isin(indices, split.validation) & ~is_learned
    is_trained, caveats, voices = ~is_held_out, [_UNSTABLE], 0
    if speech:
        is_trained &= ~_find_barred(speech, indices[is_learned], indices[is_held_out])
        if np.isin(speech.speakers[is_held_out], speech.speakers[is_trained]).any():
            caveats.append(_KNOWN_VOICES)
        else:
            voices = len(np.unique(speech.speakers[is_held_out]))
        if np.isin(speech.sentences[is_held_out], speech.sentences[is_trained]).any():
            caveats.append("some held-out sentences were also trained on")
    kept = _split_of(split.keys, is_trained, is_held_out)
    caveat = "; ".join(caveats) if is_held_out.any() else _ALL_LEARNED
    return replace(split, training=kept.training, validation=kept.validation, caveat=caveat, speakers=voices)


def split_for_publishing(data: sharded.DatasetReader, pseudonyms: Pseudonyms | None = None) -> Split:
    """Divide recordings into a training and a test split that share no speaker and no sentence. All rows are read once.

    The result is that of `split_dataset` wherever that meets the condition. Unlike a job, this function also holds out
    one of only two speakers, and some of a few fixed phrases.

    Returns:
        A split whose `validation` rows are the test split. Some rows may be in neither part. If no such split exists,
        as with one speaker, all rows are for training.
    """

    def divide(clips: Keys, sentences: Keys, speakers: Keys, sources: Keys) -> Split:
        can_differ = len(np.unique(speakers)) > 1 and len(np.unique(sentences)) > 1
        split = _split_voices(clips, sentences, speakers, DEFAULT_SHARE) if can_differ else None
        return split or split_by_keys(clips, 0)

    speech, names = _read_speech(data, pseudonyms)
    return replace(_split_kinds(speech, divide), speaker_names=names)


def is_test_sentence(sentence: str) -> bool:
    """Return whether a sentence's hash puts it among the tenth that a speech campaign reserves for testing.

    Case and punctuation do not count.
    """
    return _sentence_key([sentence]) / 2**64 < DEFAULT_SHARE


def split_by_keys(keys: Keys, share: float | None) -> Split:
    """Divide rows into training and validation, given a 64-bit hash of each row as `keys`.

    A row is held out if its key lies in the lowest `share` of the range, by default a tenth. If that gives far too many
    rows or none, they are chosen by count instead, and the result has a `caveat`.
    """
    fraction = DEFAULT_SHARE if share is None else share
    is_held_out = keys / 2**64 < fraction
    if not fraction:
        return _split_of(keys, ~is_held_out, is_held_out)
    if _is_crafted(np.unique(keys) / 2**64 < fraction, fraction):
        # Nobody who gives only a part of the rows can foresee a hash of them all.
        salt = hashlib.blake2b(np.sort(keys).tobytes()).digest()
        keys = np.array([_hash(salt, key.to_bytes(8)) for key in keys.tolist()], np.uint64)
    elif 0 < is_held_out.mean() <= min(fraction + _EXCESS_SHARE, (1 + fraction) / 2):
        return _split_of(keys, ~is_held_out, is_held_out)
    # Among few different inputs, chance can also hold out none, or one that most rows share.
    is_held_out = _hold_out_by_count(keys, max(1, int(len(keys) * fraction)), is_required=bool(share))
    return replace(_split_of(keys, ~is_held_out, is_held_out), caveat=_UNSTABLE)


def _is_crafted(is_held_out: NDArray[np.bool_], fraction: float) -> bool:
    """Return whether far more of the different inputs are held out than chance explains.

    The hash is public, so a contributor can vary each row until it is held out. With a tenth of the data, it would own
    half of the validation split, and could steer the score, the stop and the export. Such rows always raise the count.
    """
    expected = fraction * len(is_held_out)
    return bool(is_held_out.sum() > expected + _CHANCE_DEVIATIONS * math.sqrt(expected * (1 - fraction)) + 1)


def describe_split(split: Split, scored: int) -> list[str]:
    """Return messages for the sponsor about rows that a job neither trains on nor scores, if there are any.

    `scored` is the number of held-out rows that the job scores.
    """
    lines = [split.caveat] if split.caveat == _ALL_LEARNED else []
    if unscored := len(split.validation) - scored:
        lines.append(f"to save time, {unscored:,} of the {len(split.validation):,} held-out rows are not scored")
    if unused := len(split.keys) - len(split.training) - len(split.validation) - split.left_out:
        lines.append(
            f"not training on {pluralize(unused, 'recording')} that share a speaker or a sentence with the held-out "
            "ones; --validation-split 0 trains on everything"
        )
    return lines


def array_key(*fields: ArrayLike, inputs: Sequence[int] = ()) -> int:
    """Return a 64-bit hash of a sample's inputs, for `split_by_keys`. Equal numbers of any type give equal hashes.

    Args:
        *fields: The sample's arrays.
        inputs: The positions of the fields that the model reads. By default, the last of several fields is the label
            and does not count, as in a torch dataset of pairs `(input, target)`.
    """
    read = [fields[position] for position in inputs] or fields[:-1] or fields
    values = [np.asarray(field, np.float64) + 0.0 for field in read]  # adding zero turns -0.0 into 0.0
    return _hash(*(each.tobytes() for each in values))


def _split_of(keys: Keys, is_trained: NDArray[np.bool_], is_held_out: NDArray[np.bool_]) -> Split:
    held_out = np.flatnonzero(is_held_out)
    return Split(keys, np.flatnonzero(is_trained), held_out[np.argsort(keys[held_out], kind="stable")])


def _hold_out_by_count(keys: Keys, wanted: int, *, is_required: bool) -> NDArray[np.bool_]:
    """Mark about `wanted` rows, in whole groups with equal keys. If `is_required`, too many are better than none."""
    distinct, sizes = np.unique(keys, return_counts=True)
    if len(distinct) < 2:
        if is_required:
            raise InvalidDataError(
                "nothing can be held out, because all samples have the same input or come from one row",
                remedy="divide the data into several rows, or pass --validation-split 0",
            )
        return np.zeros(len(keys), np.bool_)
    chosen = []
    room = wanted
    for key, size in zip(distinct, sizes, strict=True):
        if size <= room:
            chosen.append(key)
            room -= size
    if not chosen and (is_required or sizes.min() <= 2 * wanted):
        chosen.append(distinct[sizes.argmin()])
    return np.isin(keys, np.array(chosen, np.uint64))


def _split_kinds(speech: _Speech, divide: Callable[..., Split]) -> Split:
    """Apply `divide` to the clips that stand alone, and to the parts of recordings. Accepted drafts are trained on.

    A row is in neither part if it has a sentence, a speaker or a recording that `divide` has held out entirely.
    """
    clips, sentences, speakers, sources, is_draft = speech
    kinds = [np.flatnonzero(~is_draft & is_kind) for is_kind in (sources == 0, sources > 0)]
    if any(len(np.unique(keys[rows])) < 2 for rows in kinds for keys in (clips, sentences)):
        kinds = [np.flatnonzero(~is_draft)]
    is_trained, is_held_out, is_barred = is_draft.copy(), np.zeros_like(is_draft), np.zeros_like(is_draft)
    deciding, caveats, voices = clips.copy(), [], 0
    for rows in filter(len, kinds):
        split = divide(clips[rows], sentences[rows], speakers[rows], sources=sources[rows])
        trained, held_out = rows[split.training], rows[split.validation]
        is_trained[trained] = is_held_out[held_out] = True
        deciding[rows] = split.keys
        is_barred |= _find_barred(speech, trained, held_out)
        caveats += split.caveat.split("; ")
        voices += split.speakers
    if (is_trained & ~is_barred).any():
        is_trained &= ~is_barred
    caveat = "; ".join(dict.fromkeys(filter(None, caveats)))
    return replace(_split_of(deciding, is_trained, is_held_out), caveat=caveat, speakers=voices)


def _find_barred(speech: _Speech, trained: NDArray[np.int64], held_out: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Mark the rows whose clip, sentence, speaker or recording some `held_out` row has, but no `trained` one."""
    is_barred = np.zeros_like(speech.is_draft)
    for keys, unknown in ((speech.clips, 0), (speech.sentences, 0), (speech.speakers, _hash(b"")), (speech.sources, 0)):
        is_barred |= np.isin(keys, np.setdiff1d(keys[held_out], keys[trained])) & (keys != np.uint64(unknown))
    return is_barred


def _split_speech(
    clips: Keys, sentences: Keys, speakers: Keys, share: float | None, sources: Keys | None = None
) -> Split:
    """Hold out other speakers or else other recordings if there are enough, and other sentences unless those are a
    closed set.

    `sources` has the key of the long recording that each clip is a part of, or 0 for a clip that stands alone.
    """
    is_closed_set = len(np.unique(sentences)) < min(MIN_SENTENCES, len(sentences) / 2)
    by_text = split_by_keys(clips if is_closed_set else sentences, share)
    caveats = ["the few different sentences were also trained on"] * is_closed_set

    if len(np.unique(speakers)) >= MIN_SPEAKERS:
        by_voice = _split_voices(clips, None if is_closed_set else sentences, speakers, share)
        if by_voice:
            return replace(by_voice, caveat="; ".join(filter(None, [*caveats, by_voice.caveat])))

    caveats.append(_KNOWN_VOICES)
    split = by_text
    if sources is not None and sources.any():
        if np.count_nonzero(np.unique(sources)) >= MIN_SPEAKERS:
            recordings = np.where(sources > 0, sources, by_text.keys)
            by_recording = _split_voices(clips, None if is_closed_set else sentences, recordings, share)
            if by_recording and len(by_recording.validation) >= _MIN_HELD_OUT * len(by_text.validation):
                split = by_recording
        if np.intersect1d(sources[split.validation], sources[split.training]).any():
            caveats.append(
                "the held-out parts come from recordings that were also trained on, so new ones will do worse"
            )
    return replace(split, caveat="; ".join(filter(None, [*caveats, split.caveat])), speakers=0)


def _split_voices(clips: Keys, sentences: Keys | None, speakers: Keys, share: float | None) -> Split | None:
    """Hold out whole speakers, on other `sentences` if those are given. Return None if a part would be empty."""
    is_new_voice = np.isin(np.arange(len(clips)), split_by_keys(speakers, share).validation)
    is_trained, is_held_out, caveat = ~is_new_voice, is_new_voice, _UNSTABLE
    if sentences is not None:
        is_reserved = sentences / 2**64 < DEFAULT_SHARE
        is_planned = _find_test_voices(sentences, speakers, is_reserved)
        if is_planned.any() and share in (None, DEFAULT_SHARE):
            is_new_voice, caveat = is_planned, ""
        else:
            is_reserved = np.isin(sentences, sentences[split_by_keys(sentences, share).validation])
            if is_new_voice.any() and not is_reserved[is_new_voice].any():
                is_reserved = sentences == sentences[is_new_voice].min()  # or there might be nothing to score
        # Many speakers read the same sentences. The reserved ones are not trained on in any voice, and a new voice is
        # scored only on sentences that the training does not contain.
        is_trained = ~is_new_voice & ~(is_reserved & np.isin(sentences, sentences[is_new_voice]))
        is_held_out = is_new_voice & ~np.isin(sentences, sentences[is_trained])
    if not (is_held_out.any() and is_trained.any()):
        return None
    voices = len(np.unique(speakers[is_held_out]))
    return replace(_split_of(clips, is_trained, is_held_out), caveat=caveat, speakers=voices)


def _find_test_voices(sentences: Keys, speakers: Keys, is_reserved: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Mark the rows of the speakers to whom a campaign has given the test sentences. Other data gets no mark.

    Such a speaker has read more than its share of the test sentences. So has every second speaker of other data, but
    only in a campaign do the remaining speakers have next to none. One contributor cannot fake that.
    """
    _, speaker_of_row, clip_counts = np.unique(speakers, return_inverse=True, return_counts=True)
    test_counts = np.bincount(speaker_of_row, weights=is_reserved)
    fair_share = len(np.unique(sentences[is_reserved])) / len(np.unique(sentences))
    is_test_speaker = (test_counts > fair_share * clip_counts) & (test_counts >= _MIN_TEST_CLIPS)
    is_test_voice: NDArray[np.bool_] = is_test_speaker[speaker_of_row]
    is_planned = is_test_voice.mean() < 1 / 2 and is_reserved[~is_test_voice].mean() < DEFAULT_SHARE / 4
    return is_test_voice if is_planned else np.zeros_like(is_test_voice)


def _read_speech(data: sharded.DatasetReader, pseudonyms: Pseudonyms | None) -> tuple[_Speech, list[str]]:
    """Return what decides the side of each row of speech, and the name of its speaker, or "" if that is unknown."""
    recordings = with_role(data.columns, "input")
    transcripts = with_role(data.columns, "completion")
    by_name = {column.name: column for column in data.columns}
    named = [by_name[name] for name in speaker_columns(by_name)]
    keys = []
    names = []
    is_draft = []
    for row, contributor in zip(data, data.contributors(), strict=False):
        speaker = name_of(named[0], row[named[0].name]) if named else ""
        texts = [str(row[column.name] or "") for column in transcripts]
        source = name_of(by_name[RECORDING_COLUMN], row[RECORDING_COLUMN]) if RECORDING_COLUMN in by_name else ""
        mark = name_of(by_name[DRAFT_COLUMN], row[DRAFT_COLUMN]) if DRAFT_COLUMN in by_name else ""
        keys.append((_input_key(recordings, row), _sentence_key(texts), _hash(fold(source)) if source else 0))
        is_draft.append(mark == "yes")
        names.append((pseudonyms.reveal(speaker) if pseudonyms else speaker) or contributor)
    clips, sentences, sources = np.array(keys, np.uint64).T
    return _Speech(clips, sentences, _speaker_keys(names), sources, np.array(is_draft, np.bool_)), names


def _sentence_key(texts: Sequence[str]) -> int:
    return _hash(*(fold(_without_punctuation(text)) for text in texts))


def _speaker_keys(names: Sequence[str]) -> Keys:
    return np.array([_hash(fold(name)) for name in names], np.uint64)


def _input_key(columns: Sequence[Column], row: Row) -> int:
    cells = [(column.name, _identify(column, row[column.name])) for column in columns]
    if len(columns) == 1 and columns[0].kind not in ("number", "category"):
        return _hash(cells[0][1])  # the only text or photo, whatever its column is called
    # Gaps do not count, since a column that only later rows fill is at first not read at all.
    return _hash(*(part for name, cell in cells if cell for part in (fold(name), cell)))


def _identify(column: Column, value: Any) -> bytes:
    """Return bytes that are equal for equal cells, and do not depend on the other rows of the dataset."""
    if value is None:
        return b""
    match column.kind:
        case "text":
            return fold(value)
        case "number" | "category":
            return fold(name_of(column, value))  # one later cell, such as "5+", turns numbers into categories
        case "messages":
            return fold(_opening(value))
        case "image":
            return bytes(value)  # the size to which `row_key` would shrink a photo depends on the other photos
    return row_key([column], {column.name: value})


def _opening(messages: Sequence[Any]) -> str:
    """Return the user's first words in a conversation, which the conversation shares with its own continuations."""
    texts = [each["content"] for each in messages if each["role"] == "user"] or [each["content"] for each in messages]
    # A greeting alone would join all conversations that begin with "Hi". Any later text would part the continuations.
    starts_with_greeting = len("".join(texts[:1])) <= _GREETING_CHARACTERS
    return " ".join(texts[: 2 if starts_with_greeting else 1])


def _without_punctuation(text: str) -> str:
    return "".join(each for each in text if not unicodedata.category(each).startswith("P"))


def _hash(*parts: bytes) -> int:
    digest = hashlib.blake2b(digest_size=8)
    for part in parts:
        digest.update(len(part).to_bytes(8))
        digest.update(part)
    return int.from_bytes(digest.digest())
