"""Tell whether two names of a class or a category are spellings of the same name.

Phones curl apostrophes, spreadsheets add marks of direction, and several scripts can encode a letter in two ways. None
of that is visible, but each would split a class in two. Unicode's NFKC is no answer: it keeps those marks and
apostrophes, and merges names that do differ, such as m² and m2.

The result follows the Unicode tables of the running Python, so validators must not use it. An export's `predict.py`
holds a copy of this module's code, so the module must not import anything from Hydra.
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping

_MAX_SPELLED = 200  # Python normalizes a run of accents in quadratic time, and no longer text is a name
# U+202E is not among them, because it visibly reverses the letters after it.
_STRAY_MARKS = re.compile("[\u00ad\u061c\u200b\u200e\u200f\u202a-\u202d\u2060-\u2069\ufeff]")
# Joiners, variation selectors and the Arabic tatweel only change how the letters around them are drawn.
_SHAPING = re.compile("[\u034f\u0640\u180b-\u180e\u200c\u200d\ufe00-\ufe0f]")
_WIDTHS = re.compile("[\uff01-\uffee]+")
_LIGATURES = re.compile("[\ufb00-\ufdff\ufe70-\ufefc]+")
_SECOND_ENCODINGS = {
    **{f"{consonant}\u0d4d\u200d": chillu for consonant, chillu in zip("ണനരലളക", "ൺൻർൽൾൿ", strict=True)},
    "\u09a4\u09cd\u200d": "\u09ce",  # Bengali khanda ta
    **{f"\u0e4d{tone}\u0e32": f"{tone}\u0e33" for tone in ("", *"\u0e48\u0e49\u0e4a\u0e4b")},  # Thai sara am
    **{f"\u0ecd{tone}\u0eb2": f"{tone}\u0eb3" for tone in ("", *"\u0ec8\u0ec9\u0eca\u0ecb")},  # Lao am
    **dict(zip("\u015e\u015f\u0162\u0163", "\u0218\u0219\u021a\u021b", strict=True)),  # Romanian commas below
}
_SECOND_ENCODING = re.compile("|".join(_SECOND_ENCODINGS))
_PLAIN_PUNCTUATION = str.maketrans(
    dict.fromkeys("`\u00b4\u02b9\u02bb\u02bc\u05f3\u2018\u2019\u201b\u2032\ua78c", "'")
    | dict.fromkeys("\u05f4\u201c\u201d\u201e\u2033", '"')
    | dict.fromkeys("\u2010\u2011\u2012\u2013\u2014\u2212", "-")
)
_SPACED_PUNCTUATION = re.compile(r" ?([!-/:-@\[-`{-~]) ?")


def without_stray_marks(text: str) -> str:
    """Return a text without outer spaces, marks of direction and other invisible characters that shape no letter."""
    return (text if text.isascii() else _STRAY_MARKS.sub("", text)).strip()


def spelling_key(name: str) -> str:
    """Return a text that is equal for names that differ only in invisible marks, punctuation's form, spacing or
    encoding.

    Case, accents and the division into words count as differences.
    """
    if len(name) > _MAX_SPELLED or (name.isascii() and name.isalnum()):
        return name
    key = name
    if not key.isascii():
        key = unicodedata.normalize("NFC", without_stray_marks(key))
        key = _SHAPING.sub("", _SECOND_ENCODING.sub(lambda found: _SECOND_ENCODINGS[found[0]], key))
        key = _WIDTHS.sub(_compatible, key)
        if key.isdecimal():
            key = "".join(str(unicodedata.decimal(digit)) for digit in key)
    if len(name.strip()) > 1:  # the classes of a model that reads characters are the very forms
        key = _LIGATURES.sub(_compatible, key).translate(_PLAIN_PUNCTUATION)
    return _SPACED_PUNCTUATION.sub(r"\1", " ".join(unicodedata.normalize("NFC", key).split())) or name


def _compatible(found: re.Match[str]) -> str:
    return unicodedata.normalize("NFKC", found[0])


def distinct_names(names: Iterable[str]) -> tuple[str, ...]:
    """Return the first spelling of each name, in order."""
    first: dict[str, str] = {}
    for name in names:
        first.setdefault(spelling_key(name), name)
    return tuple(first.values())


def find_name(indices: Mapping[str, int], name: str) -> int | None:
    """Return the index of a name in any spelling, or None. `indices` has each known name and its `spelling_key`."""
    return indices[name] if name in indices else indices.get(spelling_key(name))
