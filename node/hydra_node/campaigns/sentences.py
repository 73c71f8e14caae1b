"""Screen the sentences that people will read aloud, and estimate how long that takes, in any script.

No sentence is ever rewritten, since only a speaker of its language knows how "1984" is said. A sentence is either left
out or posted as it is, and the sponsor is told of both the omitted and the doubtful ones.
"""

import math
import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from enum import StrEnum
from functools import cache
from itertools import groupby

from hydra_node.datasets import audio, unicode
from hydra_node.evaluation.transcripts import normalize

_PAUSE_SECONDS = 1.5  # before and after the speech together
_SECONDS_PER_SOUND = 0.1  # people read about ten vowels and consonants in a second
_SLOW_READER = 2  # times the usual duration; a sentence is kept only if such a reader can finish it
_CLIP_ROOM = 2.5  # times the usual duration of the longest sentence
_SYLLABARIES = re.compile("SYLLAB|HIRAGANA|KATAKANA|CHEROKEE")  # in the Unicode names of their letters
_EAST_ASIAN = re.compile("CJK|IDEOGRAPH|HIRAGANA|KATAKANA|HANGUL|BOPOMOFO")  # one sentence mixes these by rule
_ADDRESS = re.compile(r"://|www\.|\w@\w|\w\.(com|org|net|edu|gov)\b", re.IGNORECASE)
_DOTTED = re.compile(r"\b\w\.\w|\b[A-ZА-Я]\w{0,3}\. \w")  # as in "e.g." and "Dr. Ada"
_SPOKEN_PUNCTUATION = "%‰٪&@#*/\\§_"
_TONE_DIGITS = re.compile(r"(?<=[^\W\d]|[\u0300-\u036f])(?<![\u0370-\u1dff\u2e80-\uffff])\d{1,3}(?!\d)")
"""One to three digits after a Latin letter, as in Jyutping's "nei5 hou2" or Mixtec's "ka3ta14"."""
_SUPERSCRIPTS = str.maketrans("⁰¹²³⁴⁵⁶⁷⁸⁹₀₁₂₃₄₅₆₇₈₉", "0123456789" * 2)
_TWIN_SCRIPTS = frozenset({"LATIN", "GREEK", "CYRILLIC"})  # which have letters that look alike
_USUAL_SCRIPT_SHARE = 0.2  # of the sentences; a language may be written in two scripts


class SentenceFinding(StrEnum):
    """Why a sentence that is to be read aloud is left out or doubted. Each value follows the words "sentences that"."""

    NO_LETTERS = "have no letters"
    TOO_LONG = f"take a slow reader more than {audio.MAX_SECONDS} s"
    COPY = "repeat an earlier one"
    ADDRESS = "have an internet address"
    TAB = "have a tab, as between two columns"
    NUMERAL = "have numerals"
    ABBREVIATION = "have an abbreviation or a symbol"
    OTHER_SCRIPT = "have letters of another script"

    @property
    def is_left_out(self) -> bool:
        """Whether such a sentence is omitted. The other kinds are posted, but people may read them in several ways."""
        return self in (self.NO_LETTERS, self.TOO_LONG, self.COPY)


def screen_sentences(sentences: Sequence[str]) -> list[SentenceFinding | None]:
    """Return the most serious finding about each of a file's sentences, or None for a sentence without any.

    Two sentences are copies if a recognizer's error rate would not tell them apart, so case and punctuation do not
    count. The first of them is kept.
    """
    scripts = [set(map(_script_of, unicodedata.normalize("NFKC", text))) - {""} for text in sentences]
    counts = Counter(script for each in scripts for script in each)
    most = max(counts.values(), default=0)
    usual_scripts = {script for script, count in counts.items() if count >= _USUAL_SCRIPT_SHARE * most}
    seen = set()
    findings = []
    for text, used_scripts in zip(sentences, scripts, strict=True):
        words = normalize(text)
        toneless = _without_tones(text)
        applies = {
            SentenceFinding.NO_LETTERS: not any(map(str.isalpha, text)),
            SentenceFinding.TOO_LONG: is_too_long(text, audio.MAX_SECONDS),
            SentenceFinding.COPY: words in seen,
            SentenceFinding.ADDRESS: bool(_ADDRESS.search(text)),
            SentenceFinding.TAB: "\t" in text.strip(),
            SentenceFinding.NUMERAL: any(unicodedata.category(each).startswith("N") for each in toneless),
            SentenceFinding.ABBREVIATION: _has_abbreviation(toneless),
            SentenceFinding.OTHER_SCRIPT: not used_scripts <= usual_scripts or _has_lookalike(text),
        }
        findings.append(next((finding for finding, is_found in applies.items() if is_found), None))
        seen.add(words)
    return findings


def reading_seconds(sentence: str) -> float:
    """Estimate the seconds that reading `sentence` aloud takes. A careful reader may take twice as long."""
    return _PAUSE_SECONDS + _SECONDS_PER_SOUND * sum(map(_sounds_of, _without_tones(sentence)))


def is_too_long(sentence: str, seconds: float) -> bool:
    """Return whether a slow reader needs more than `seconds` for a sentence."""
    return _SLOW_READER * reading_seconds(sentence) > seconds


def clip_seconds(sentences: Sequence[str]) -> int:
    """Return the limit, in whole seconds, on the length of a recording in a campaign for these sentences."""
    return min(math.ceil(_CLIP_ROOM * max(map(reading_seconds, sentences))), audio.MAX_SECONDS)


def _without_tones(sentence: str) -> str:
    """Remove the digits that mark tones, which take no time to say. They do so if at least half of the words have any.

    Digits after capitals do not count towards that, since "B12" and "MP3" are read aloud.
    """
    plain = sentence.translate(_SUPERSCRIPTS)
    words = [word for word in plain.split() if any(map(str.isalpha, word))]
    toned = sum(not word.isupper() and _TONE_DIGITS.search(word) is not None for word in words)
    return _TONE_DIGITS.sub("", plain) if 2 * toned >= len(words) else sentence


@cache
def _sounds_of(character: str) -> float:
    """Return about how many vowels and consonants a character stands for."""
    name, category = unicodedata.name(character, ""), unicodedata.category(character)
    if category.startswith("N"):
        return 4
    # Accents and tone marks add no sound, unlike the vowel signs of Indic scripts.
    if not category.startswith(("L", "M")) or name.startswith("COMBINING"):
        return 0
    if name.startswith("CJK"):
        return 3
    if _SYLLABARIES.search(name):
        return 2
    # Arabic and Hebrew leave most vowels unwritten.
    return 1.4 if unicodedata.bidirectional(character) in ("R", "AL") else 1


@cache
def _script_of(character: str) -> str:
    """Return the script of a letter, or "" for anything else, such as the modifier letter of a glottal stop."""
    if unicodedata.category(character) not in ("Ll", "Lu", "Lo"):
        return ""
    name = unicodedata.name(character, "")
    return "CJK" if _EAST_ASIAN.search(name) else name.partition(" ")[0]


def _has_lookalike(text: str) -> bool:
    """Return whether a word mixes scripts, or a lone letter has another script than the sentence's words.

    A keyboard that lacks a letter makes people type its twin everywhere, so that it is not rare in the file.
    """
    words = [
        [script for script in map(_script_of, letters) if script not in ("", "CJK")]
        for word in unicode.words(unicodedata.normalize("NFKC", text))
        for _, letters in groupby(word, key=lambda each: unicodedata.category(each)[0] in "LM")
    ]
    alphabets = {word[0] for word in words if len(word) > 1}
    lone = {word[0] for word in words if len(word) == 1}
    has_stray = bool(alphabets & _TWIN_SCRIPTS and lone & _TWIN_SCRIPTS - alphabets)
    return has_stray or any(len(set(word)) > 1 for word in words)


def _has_abbreviation(text: str) -> bool:
    """Return whether a sentence has an acronym, abbreviation or symbol. People read those aloud in different ways."""
    has_acronym = not text.isupper() and any(map(str.isupper, re.findall(r"\w{2,}", text)))
    has_symbol = any(unicodedata.category(each) in ("Sc", "Sm", "So") or each in _SPOKEN_PUNCTUATION for each in text)
    return has_acronym or has_symbol or bool(_DOTTED.search(text))
