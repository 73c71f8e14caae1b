"""Text handling on which all Python releases agree, although each has another version of Unicode.

All of them carry the tables of Unicode 3.2. Even `ucd_3_2_0.normalize` consults the current tables for newer
characters, so those must be made `inert` first.
"""

from unicodedata import ucd_3_2_0

_PRIVATE_USE, _PRIVATE_SIZE = 0xF0000, 0xFFFE


def inert(text: str) -> str:
    """Replace the characters that were added since Unicode 3.2 with private-use ones, which have no properties."""
    newer = [ord(each) for each in set(text) if ucd_3_2_0.category(each) == "Cn"]
    return text.translate({code: _PRIVATE_USE + code % _PRIVATE_SIZE for code in newer})


def fold(text: str) -> str:
    """Remove what makes equal words differ: case, accents, stylistic variants, invisible characters and spacing.

    A text that consists of nothing else, such as a few emoji, stays as it is.
    """
    decomposed = ucd_3_2_0.normalize("NFKD", inert(text)).casefold()
    unseen = [each for each in set(decomposed) if ucd_3_2_0.category(each)[0] in "CM" and each not in "\t\n\r"]
    unseen.append("\u200b")  # the zero-width space, which Unicode 3.2 lists among the spaces
    return " ".join(decomposed.translate(dict.fromkeys(map(ord, unseen))).split()) or decomposed
