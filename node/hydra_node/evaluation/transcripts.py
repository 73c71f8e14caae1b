"""The character and word error rates of transcripts, in any script.

Case and punctuation do not count, and neither does the choice between two encodings of one letter. Every letter, tone
mark and glottal stop does. Whisper's own normalizer is not used, because it replaces combining marks with spaces: that
cuts a Gujarati or Hindi word into its consonants, and hides every wrong vowel or tone.
"""

import re
import unicodedata
from typing import NamedTuple

import jiwer

_UNSPACED_SCRIPTS = ("CJK ", "HIRAGANA ", "KATAKANA", "THAI ", "LAO ", "KHMER ", "MYANMAR ", "TAI ", "NEW TAI ", "YI ")
"""How the names of letters begin in scripts without spaces between words."""
_APOSTROPHES = str.maketrans(dict.fromkeys("’‘‛ʼʻʽʹ′`´ꞌꞋ׳", "'"))
"""What keyboards produce for the letter that marks a glottal stop, an ejective or the Uzbek oʻ."""
_LOOKALIKES = str.maketrans(
    "αειοͻ" "аеіјорсѕухәԑ" "ǝ" "\u0329\u0326" "ك",
    "aɛioɔ" "aeijopcsyxəɛ" "ə" "\u0323\u0327" "ک",
    "\u0640",
)  # fmt: skip
"""Greek and Cyrillic letters that people type for Latin ones, a second schwa, two ways each to draw the marks below ẹ
and ș, and two kafs. No alphabet has both of a pair, so equating them hides no error. The tatweel only stretches a word.
"""
_CLICK = re.compile(r"!(?=[^\W\d])")  # a letter in Khoekhoe and its neighbors
_LENGTH_MARK = re.compile(r"(?<=[^\s\d]):(?=[^\W\d])")
_REPETITION = re.compile(r"(.{1,100}?)\1{2,}")
_MIN_LOOP_CHARACTERS = 16


class Errors(NamedTuple):
    """The number of wrong, missing and inserted words or characters in a transcript, and the true one's `length`."""

    errors: int
    length: int


def normalize(text: str) -> str:
    """Normalize a transcript for counting errors: no case or punctuation, one encoding per letter, single spaces."""
    # Folding would give the Turkish İ a second dot.
    folded = unicodedata.normalize("NFKC", text.translate(_APOSTROPHES)).replace("İ", "i").casefold()
    letters = unicodedata.normalize("NFD", folded).translate(_LOOKALIKES)
    letters = _LENGTH_MARK.sub("ː", _CLICK.sub("ǃ", letters))
    kept = []
    for character in letters:
        category = unicodedata.category(character)
        # An apostrophe stays even at the edge of a word, where it is a quotation mark less often than a consonant.
        if category.startswith("P") and character != "'":
            kept.append(" ")
        elif category != "Cf":  # invisible, such as a mark of direction
            kept.append(character)
    words = unicodedata.normalize("NFC", "".join(kept)).split()
    return " ".join(word for word in words if word.strip("'"))


def count_word_errors(reference: str, hypothesis: str) -> Errors:
    """Count the wrong, missing and inserted words in a model's transcript, the `hypothesis`, given the true one.

    In a script that has no spaces between words, each letter counts as a word.
    """
    said, written = (
        "".join(f" {each}" if _is_unspaced(each) else each for each in normalize(text))
        for text in (reference, hypothesis)
    )
    alignment = jiwer.process_words(said, written)
    return Errors(alignment.substitutions + alignment.deletions + alignment.insertions, len(said.split()))


def count_character_errors(reference: str, hypothesis: str) -> Errors:
    """Count the wrong, missing and inserted characters in a model's transcript, the `hypothesis`, given the true one.

    A space counts as a character, except in a script that needs no spaces.
    """
    said, written = (
        re.sub(r" (?=(.))", lambda space: "" if _is_unspaced(space[1]) else " ", normalize(text))
        for text in (reference, hypothesis)
    )
    alignment = jiwer.process_characters(said, written)
    return Errors(alignment.substitutions + alignment.deletions + alignment.insertions, len(said))


def repeats_itself(reference: str, hypothesis: str) -> bool:
    """Return whether a model has fallen into a loop: it has written something three times in a row that was not said.

    One such clip can have more errors than dozens of others, so the loops are reported beside the error rates.
    """
    said = normalize(reference)
    runs = (match[0].strip() for match in _REPETITION.finditer(normalize(hypothesis)))
    return any(len(run) >= _MIN_LOOP_CHARACTERS and run not in said for run in runs)


def _is_unspaced(character: str) -> bool:
    return character.isalpha() and unicodedata.name(character, "").startswith(_UNSPACED_SCRIPTS)
