"""Give an exported CTC model its n-gram model, and choose on held-out clips how much that counts.

The transcripts come from the job's own training samples, so that any machine can count them, and no further copy of
them has to be erased after a withdrawal. The network runs once on each clip, and only the search is repeated.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from hydra_node.compute.data.samples import SampleSource
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.metrics import Prediction
from hydra_node.evaluation.results import Decoding
from hydra_node.evaluation.transcripts import score_transcripts
from hydra_node.events import report_stage
from hydra_node.ipfs.atomic_files import atomic_write
from hydra_node.models.exported.ctc_decoding import DECODING_FILE, NGRAMS_FILE, Ngrams, Recognizer
from hydra_node.models.speech.exporting import DecodingSettings
from hydra_node.models.speech.ngrams import MAX_CHARACTERS, arpa_lines, counted_texts
from hydra_node.system import filesystem

_WEIGHTS = (0.1, 0.3, 0.45, 0.6, 0.8, 1.0)
_BONUSES = (0.0, 0.5, 1.0, 1.5, 2.0, 2.5)
_START = (2, 2)  # in both lists
_MIN_CHARACTERS = 300  # with fewer, a choice would follow chance


def read_transcripts(train: SampleSource, letters: str) -> list[str]:
    """Return the transcript of each of a CTC job's training samples, in the model's `letters`."""
    symbols = ["", *letters]
    found = Counter[str]()
    for batch in train.batches(64):
        labels = batch.tensors["label"]
        if labels.ndim != 2 or labels.dtype.kind != "i" or not 0 <= labels.min() <= labels.max() < len(symbols):
            raise UnsupportedModelError("the job's samples are not those of a speech model")
        found.update("".join(symbols[each] for each in row) for row in labels.tolist())
        if sum(map(len, found)) > MAX_CHARACTERS:
            break
    return list(found.elements())


def choose_decoding(
    recognizer: Recognizer, clips: Iterable[tuple[Any, str]], transcripts: Sequence[str], written: Sequence[str]
) -> tuple[Decoding, list[Prediction]]:
    """Return the way to decode that makes the fewest errors on some held-out clips, and its scored text for each.

    Args:
        recognizer: The trained model, without an n-gram model. The search changes it.
        clips: Each clip's sound and true transcript.
        transcripts: The transcripts of the training clips.
        written: Further texts. They are used only if they do no harm.
    """
    heard, truths = zip(*((recognizer.listen(sound), truth) for sound, truth in clips), strict=True)

    def error_of(predictions: Sequence[Prediction]) -> float:
        return sum(each.total for each in predictions) / max(1, sum(each.size for each in predictions))

    def search(sentences: Collection[str]) -> tuple[float, float, list[Prediction]]:
        """Return the best weight and bonus with the n-grams of `sentences`, by walking downhill on a grid."""
        recognizer.ngrams = Ngrams(arpa_lines(sentences, recognizer.settings["letters"])) if any(sentences) else None

        @cache
        def scored(row: int, column: int) -> list[Prediction]:
            recognizer.settings |= {"weight": _WEIGHTS[row], "bonus": _BONUSES[column]}
            return score_transcripts(truths, map(recognizer.decode, heard))

        best, last = _START, None
        while best != last and sum(map(len, truths)) >= _MIN_CHARACTERS:
            row, column = last = best
            steps = [(row + down, column + right) for down, right in ((0, 0), (1, 0), (-1, 0), (0, 1), (0, -1), (1, 1))]
            inside = [each for each in steps if 0 <= each[0] < len(_WEIGHTS) and 0 <= each[1] < len(_BONUSES)]
            best = min(inside, key=lambda each: error_of(scored(*each)))
        return _WEIGHTS[best[0]], _BONUSES[best[1]], scored(*best)

    report_stage("fitting the n-gram model")
    alone = error_of(score_transcripts(truths, map(recognizer.decode, heard)))
    weight, bonus, predictions = search(transcripts)
    errors = {"error_alone": alone, "error_with_transcripts": error_of(predictions)}
    uses_written = False
    if written:
        larger = search(counted_texts(transcripts, written))
        errors["error_with_written"] = error_of(larger[2])
        if uses_written := errors["error_with_written"] <= errors["error_with_transcripts"]:
            weight, bonus, predictions = larger
    return Decoding(weight=weight, bonus=bonus, uses_written=uses_written, **errors), predictions


def write_ngrams(folder: Path, sentences: Sequence[str], decoding: Decoding | None, *, is_full: bool = False) -> None:
    """Count the n-grams of some `sentences` into an export's folder, atomically. Any `decoding` sets their weights.

    Only with `is_full` does the file have the n-grams that a single sentence has, and so spells that sentence out.
    """
    settings = msgspec.json.decode((folder / DECODING_FILE).read_bytes(), type=DecodingSettings)
    if any(sentences):
        with atomic_write(folder / NGRAMS_FILE) as file:
            file.writelines(map(str.encode, arpa_lines(sentences, settings.letters, is_full=is_full)))
    else:
        filesystem.remove(folder / NGRAMS_FILE)
    if decoding:
        msgspec.structs.replace(settings, weight=decoding.weight, bonus=decoding.bonus).save(folder)
