"""Tell letters from punctuation in transcripts, by the conventions of their language.

The same character is a letter in one language and punctuation in another: a colon marks a long vowel, and an apostrophe
a glottal stop. Most of Hydra's languages have no code under which to look that up, so it is read off the transcripts.
"""

import re
import unicodedata
from collections.abc import Iterable
from typing import NamedTuple, Self

from hydra_node.models.speech.letters import fold_letters

JOINT = "\u2010"
"""Stands for punctuation between two letters, such as a hyphen, which other writers replace by a space or omit."""

_APOSTROPHES = str.maketrans(dict.fromkeys("’‘‛ʼʻʽʹ′`´ꞌꞋ׳՚", "'"))
"""What keyboards produce for the letter that marks a glottal stop, an ejective or the Uzbek oʻ."""
_LETTER = r"(?:[^\W\d_]|[\u0300-\u036f])"
_QUOTATION = re.compile(rf"(?<!{_LETTER})[‘‚'](?={_LETTER})((?:(?!\s[‘']).){{1,500}}?)(?<!\s)[’'‘](?!{_LETTER})")
_EDGE_APOSTROPHE = re.compile(rf"(?<!{_LETTER})'{_LETTER}|(?<!s)(?<={_LETTER})'(?!{_LETTER})")  # not as in boys'
_VOWEL = "[aeiouyæøœɐɑɒɔəɛɜɤɨɩɪɯɵʉʊʌꞷаеиоуыэюяәөүɘɞʏ\u0300-\u036f]"
_LENGTH_MARKS = str.maketrans("꞉∶ꞏ", "ːːˑ")
_SURE_LENGTH = re.compile(rf"[ːˑ]|{_VOWEL}[:·](?=[^\W\d]|[,.?!])")
_POSSIBLE_LENGTH = re.compile(f"(?<={_VOWEL})[:·]")
_INNER_LENGTH = re.compile(rf"(?<=[^\s\d]):(?=[^\W\d])|(?<={_VOWEL})·(?=[^\W\d])")
_AS_LENGTH = {":": "ː", "·": "ˑ"}
_INTONATION = re.compile('[\u055b\u055c\u055e\u055f\u05f4]|(?<=[א-ת])"(?=[א-ת])')
"""Armenian's marks of a question or stress, and Hebrew's of an acronym, which stand inside a word."""
_SPACES = "\u0f0b\u0f0c\u1361、。"  # Tibetan's, Ethiopic's, and punctuation that no space follows
_SYLLABLE_ENDS = "\u0f0b\u0f0c"  # which Tibetan writes after every syllable
_CLICK = re.compile(r"[!‡](?=[^\W\d])")
_UNSPACED_SCRIPTS = ("CJK ", "HIRAGANA ", "KATAKANA", "THAI ", "LAO ", "KHMER ", "MYANMAR ", "TAI ", "NEW TAI ", "YI ")
"""How the names of letters begin in scripts without spaces between words."""
_PASHTO = re.compile("[ټډړږښځڅڼۍ]")
_ENOUGH_ARABIC = 20  # letters, among which a text in Pashto has one of its own
_MAX_FINAL_PER_SURE = 4  # more colons at the ends of words are punctuation, and the few inside words are slips


class Orthography(NamedTuple):
    """The conventions of a language that decide which differences between two transcripts are errors.

    Attributes:
        has_dotless_i: I is the capital of ı, as in Turkish.
        has_two_yehs: The Arabic and the Persian yeh differ at the end of a word, as in Pashto.
        marks_length: A colon or a raised dot after a vowel marks its length, also at the end of a word.
        has_edge_apostrophes: Words begin or end with an apostrophe, so a pair of them is no quotation.
    """

    has_dotless_i: bool
    has_two_yehs: bool
    marks_length: bool
    has_edge_apostrophes: bool

    @classmethod
    def of(cls, transcripts: Iterable[str]) -> Self:
        """Infer the conventions from some transcripts of one language. The more there are, the surer the result."""
        texts = [unicodedata.normalize("NFD", each).translate(_LENGTH_MARKS) for each in transcripts]
        joined = "\n".join(texts)
        sure_lengths = len(_SURE_LENGTH.findall(joined))
        # A sentence seldom has two colons as punctuation.
        sure_lengths += sum(len(_POSSIBLE_LENGTH.findall(each)) > 1 for each in texts)
        unquoted, quotations = _QUOTATION.subn(r"\1", joined)
        dotless = len(re.findall("ı(?![\u0300-\u0314])|I\u0307", joined))
        return cls(
            has_dotless_i=100 * dotless > joined.count("i"),  # a Turkish name does not make other texts Turkish
            has_two_yehs=bool(_PASHTO.search(joined)) or len(re.findall("[ء-ۓ]", joined)) < _ENOUGH_ARABIC,
            marks_length=0 < _MAX_FINAL_PER_SURE * sure_lengths >= len(_POSSIBLE_LENGTH.findall(joined)) - sure_lengths,
            has_edge_apostrophes=len(_EDGE_APOSTROPHE.findall(unquoted.translate(_APOSTROPHES))) >= max(1, quotations),
        )

    def words(self, text: str) -> list[str]:
        """Return a transcript's words without case or punctuation, but with a `JOINT` in words such as well-known."""
        if not self.has_edge_apostrophes:
            text = _QUOTATION.sub(r"\1", text)
        text = _INTONATION.sub("", text).translate(_APOSTROPHES).translate(_LENGTH_MARKS)
        text = fold_letters(text, has_dotless_i=self.has_dotless_i, has_two_yehs=self.has_two_yehs)
        for pattern in (_INNER_LENGTH, _POSSIBLE_LENGTH) if self.marks_length else (_INNER_LENGTH,):
            text = pattern.sub(lambda mark: _AS_LENGTH[mark[0]], text)
        visible = "".join(each for each in text if unicodedata.category(each) != "Cf")
        spaced = "".join(map(_replace_punctuation, f" {visible}", visible, f"{visible[1:]} ", strict=False))
        return [word for word in unicodedata.normalize("NFC", spaced).split() if word.strip("'")]

    def spell(self, text: str) -> str:
        """Return what a recognizer learns to write for a text: its own letters, without the punctuation around words.

        Unlike `words`, this keeps the case, and replaces no letter by one that looks the same.
        """
        text = unicodedata.normalize("NFD", text)
        if not self.has_edge_apostrophes:
            text = _QUOTATION.sub(r"\1", text)
        text = "".join(each for each in _INTONATION.sub("", text) if _is_written(each))
        patterns = (_INNER_LENGTH, _CLICK, *[_POSSIBLE_LENGTH] * self.marks_length)
        letters = {mark.start() for pattern in patterns for mark in pattern.finditer(text.lower())}
        spelled = []
        for place, around in enumerate(zip(f" {text}", text, f"{text[1:]} ", strict=False)):
            is_letter = place in letters or ord(around[1]) in _APOSTROPHES or around[1] in _SYLLABLE_ENDS
            spelled.append(around[1] if is_letter or _replace_punctuation(*around) != " " else " ")
        words = unicodedata.normalize("NFC", "".join(spelled)).split()
        return " ".join(word for word in words if word.translate(_APOSTROPHES).strip("'"))


def is_unspaced(character: str) -> bool:
    """Return whether a character is a letter of a script that has no spaces between its words."""
    return character.isalpha() and unicodedata.name(character, "").startswith(_UNSPACED_SCRIPTS)


def _is_written(character: str) -> bool:
    """Return whether a character is part of the spelling or a space. Of the invisible ones, only the joiners are."""
    return character.isspace() or character in "\u200c\u200d" or unicodedata.category(character) not in ("Cc", "Cf")


def _replace_punctuation(before: str, character: str, after: str) -> str:
    if character == "'" or not unicodedata.category(character).startswith("P"):
        return character
    is_inside = character not in _SPACES and unicodedata.category(before)[0] in "LM" and after.isalpha()
    return JOINT if is_inside else " "
