"""Text handling on which all Python releases agree, although each has another version of Unicode.

Validators must reach identical scores. Every release carries the tables of Unicode 3.2, but even `ucd_3_2_0.normalize`
consults the current tables for newer characters, so `mask_new_characters` must replace those first.
"""

import re
import unicodedata
from typing import Literal
from unicodedata import ucd_3_2_0

_PRIVATE_USE, _PRIVATE_SIZE = 0xF0000, 0xFFFE
_UNSPACED = (
    r"\u0e00-\u0eff"  # Thai and Lao
    r"\u1000-\u109f\ua9e0-\ua9ff\uaa60-\uaa7f"  # Myanmar
    r"\u1780-\u17ff"  # Khmer
    r"\u3040-\u30ff\u31f0-\u31ff\uff66-\uff9f"  # kana
    r"\u3005-\u3007\u3400-\u4dbf\u4e00-\u9fff\uf900-\ufaff\U00020000-\U0003ffff"  # Han
)
_SPACES = r"\s\u0f0b\u1361"  # Tibetan and Ethiopic have marks for a space
_PUNCTUATION = r"!-/:-@\u2010-\u2027\u3001-\u3003\u3008-\u301f\uff01-\uff0f\uff1a-\uff20"
_WORD = re.compile(f"[{_UNSPACED}][{_PUNCTUATION}]*|[^{_SPACES}{_UNSPACED}]+")
_PIECE = re.compile(r".{1,128}[^ ]{0,128}", re.DOTALL)  # it ends with a word, unless that is very long


def normalize(form: Literal["NFC", "NFKC", "NFKD"], text: str, *, portable: bool = True) -> str:
    """Apply Unicode normalization to an untrusted text in linear time, by the tables of Unicode 3.2 if `portable`.

    Otherwise the current tables apply. Python sorts a run of accents in quadratic time, during which no other thread
    runs, so the text is normalized in short pieces.
    """
    if text.isascii():
        return text
    convert = ucd_3_2_0.normalize if portable else unicodedata.normalize
    return "".join(convert(form, piece) for piece in _PIECE.findall(text))


def mask_new_characters(text: str) -> str:
    """Replace the characters that were added since Unicode 3.2 with private-use ones, which have no properties."""
    newer = [ord(each) for each in set(text) if ucd_3_2_0.category(each) == "Cn"]
    return text.translate({code: _PRIVATE_USE + code % _PRIVATE_SIZE for code in newer})


def fold(text: str) -> str:
    """Reduce a text to a form for comparison, without case, accents, stylistic variants, invisible marks or extra
    spaces.

    A text that consists of nothing else, such as a few emoji, is only normalized.
    """
    decomposed = normalize("NFKD", mask_new_characters(text)).casefold()
    unseen = [each for each in set(decomposed) if ucd_3_2_0.category(each)[0] in "CM" and each not in "\t\n\r"]
    unseen.append("\u200b")  # the zero-width space, which Unicode 3.2 lists among the spaces
    return " ".join(decomposed.translate(dict.fromkeys(map(ord, unseen))).split()) or decomposed


def words(text: str) -> list[str]:
    """Split a text at its spaces, as `str.split` does. Punctuation stays with the word before it.

    Han, kana, Thai, Lao, Khmer and Myanmar are written without spaces, so each of their characters counts as a word.
    """
    return _WORD.findall(text)
