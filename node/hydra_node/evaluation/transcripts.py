"""The character and word error rates of transcripts, in any script.

Case and punctuation do not count, and neither does the choice between two encodings of one letter. Every letter, tone
mark and glottal stop does. Whisper's own normalizer is not used, because it replaces combining marks with spaces: that
cuts a Gujarati or Hindi word into its consonants, and hides every wrong vowel or tone.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from hydra_node.evaluation.metrics import Prediction
from hydra_node.models.speech.orthography import JOINT, Orthography, is_unspaced

_REPETITION = re.compile(r"(.{1,100}?)\1{2,}")
_MIN_LOOP_CHARACTERS = 16


class Errors(NamedTuple):
    """The number of wrong, missing and inserted words or characters in a transcript, and the true one's `length`."""

    errors: int
    length: int


def normalize(text: str) -> str:
    """Normalize a transcript for comparisons: no case or punctuation, one encoding per letter, single spaces."""
    return " ".join(Orthography.of([text]).words(text)).replace(JOINT, " ")


def count_word_errors(reference: str, hypothesis: str, orthography: Orthography | None = None) -> Errors:
    """Count the wrong, missing and inserted words in a model's transcript, the `hypothesis`, given the true one.

    In a script that has no spaces between words, each letter counts as a word. Pass the `orthography` of all true
    transcripts, if there are several. Otherwise it is inferred from this pair.
    """
    return _count(reference, hypothesis, orthography, _word_errors)


def count_character_errors(reference: str, hypothesis: str, orthography: Orthography | None = None) -> Errors:
    """Count the wrong, missing and inserted characters in a model's transcript, the `hypothesis`, given the true one.

    A space counts as a character, except in a script that needs no spaces. Pass the `orthography` of all true
    transcripts, if there are several. Otherwise it is inferred from this pair.
    """
    return _count(reference, hypothesis, orthography, _character_errors)


def score_transcripts(references: Sequence[str], hypotheses: Iterable[str]) -> list[Prediction]:
    """Return the character errors of each of a model's transcripts, the `hypotheses`, given the true ones."""
    orthography = Orthography.of(references)
    pairs = zip(references, hypotheses, strict=True)
    return [Prediction(*count_character_errors(said, written, orthography), written, said) for said, written in pairs]


def repeats_itself(reference: str, hypothesis: str) -> bool:
    """Return whether a model has fallen into a loop: it has written something three times in a row that was not said.

    One such clip can have more errors than dozens of others, so the loops are reported beside the error rates.
    """
    said = normalize(reference)
    runs = (match[0].strip() for match in _REPETITION.finditer(normalize(hypothesis)))
    return any(len(run) >= _MIN_LOOP_CHARACTERS and run not in said for run in runs)


def _count(reference: str, hypothesis: str, known: Orthography | None, align: Callable[[str, str], Errors]) -> Errors:
    """Return the fewest errors among the readings of a pair. The length does not depend on the hypothesis."""
    # One sentence may not show a convention that the other does, as "Irmak" does not beside "ırmak".
    readings = [known] if known else [Orthography.of([reference]), Orthography.of([reference, hypothesis])]
    if "SS" in reference + hypothesis:  # the capital of ß
        reference, hypothesis = reference.replace("ß", "ss"), hypothesis.replace("ß", "ss")
    counts = []
    for reading in dict.fromkeys(readings):
        said, written = reading.words(reference), reading.words(hypothesis)
        counts.append(align(_spell(said, []), _spell(written, [])))
        if any(JOINT in word for word in said + written):
            counts.append(align(_spell(said, written), _spell(written, said)))
    return Errors(min(each.errors for each in counts), counts[0].length)


def _spell(words: list[str], others: list[str]) -> str:
    """Return a text in which a word such as e-mail is one word if the `others` have it so, and else two."""
    whole = set(others)
    return " ".join(word.replace(JOINT, "" if word.replace(JOINT, "") in whole else " ") for word in words)


def _word_errors(*texts: str) -> Errors:
    said, written = ("".join(f" {each}" if is_unspaced(each) else each for each in text) for text in texts)
    import jiwer  # of the sponsor extra, which a host does not need in order to screen sentences

    alignment = jiwer.process_words(said, written)
    return Errors(alignment.substitutions + alignment.deletions + alignment.insertions, len(said.split()))


def _character_errors(*texts: str) -> Errors:
    said, written = (re.sub(r" (?=(.))", lambda space: "" if is_unspaced(space[1]) else " ", text) for text in texts)
    import jiwer

    alignment = jiwer.process_characters(said, written)
    return Errors(alignment.substitutions + alignment.deletions + alignment.insertions, len(said))
