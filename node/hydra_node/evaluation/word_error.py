"""The word error rate of transcripts, in any script.

Case and punctuation do not count. Whisper's own normalizer is not used, because it replaces combining marks with
spaces: that cuts a Gujarati or Hindi word into its consonants, and hides every wrong vowel.
"""

import unicodedata
from collections.abc import Sequence
from typing import NamedTuple

import jiwer

_UNSPACED_SCRIPTS = ("CJK ", "HIRAGANA ", "KATAKANA", "THAI ", "LAO ", "KHMER ", "MYANMAR ")
"""How the names of letters begin in scripts without spaces between words."""
_APOSTROPHES = "'’ʼ"


class WordErrors(NamedTuple):
    """The number of substituted, missing and inserted words, and the number of `words` that were really said."""

    errors: int
    words: int


def split_words(text: str) -> list[str]:
    """Return a text's words without case and punctuation. In a script without spaces, each letter counts as a word."""
    # Folding would give the Turkish İ a second dot.
    folded = unicodedata.normalize("NFKC", text).replace("İ", "i").casefold()
    pieces = []
    for character in folded:
        category = unicodedata.category(character)
        if character in _APOSTROPHES:
            pieces.append("'")  # within a word, it is a letter in many languages
        elif category.startswith("P"):
            pieces.append(" ")
        elif category.startswith("L") and unicodedata.name(character, "").startswith(_UNSPACED_SCRIPTS):
            pieces.append(f" {character}")
        elif category != "Cf":  # invisible, such as a mark of direction
            pieces.append(character)
    words = (word.strip("'") for word in "".join(pieces).split())
    return [word for word in words if word]


def count_errors(reference: str, hypothesis: str) -> WordErrors:
    """Compare a model's transcript, the `hypothesis`, with the true one."""
    said = split_words(reference)
    alignment = jiwer.process_words(" ".join(said), " ".join(split_words(hypothesis)))
    return WordErrors(alignment.substitutions + alignment.deletions + alignment.insertions, len(said))


def word_error(references: Sequence[str], hypotheses: Sequence[str]) -> float:
    """Return the errors in all `hypotheses` per word of the `references`. Inserted words can raise it above 1."""
    counts = [count_errors(*pair) for pair in zip(references, hypotheses, strict=True)]
    return sum(each.errors for each in counts) / max(1, sum(each.words for each in counts))
