"""Give each letter one encoding, so that transcripts can be compared whichever keyboard they were typed on.

Unicode's normalization covers accents and ligatures. It leaves apart many sequences that look the same: those that the
standard lists under "Do Not Emit", and letters that people borrow from another script. Two encodings are equated only
if no alphabet has both, so that no real error is hidden.
"""

import re
import unicodedata


def _pair(sequences: str, letters: str) -> dict[str, str]:
    return dict(zip(sequences.split(), letters.split(), strict=True))


_SEQUENCES = {
    # Malayalam's chillus and Bengali's khanda ta, as they were written before they had characters of their own.
    **{f"{base}\u0d4d\u200d": chillu for base, chillu in zip("ണനരറലളകമയഴ", "ൺൻർർൽൾൿൔൕൖ", strict=True)},
    "ൻ്റ": "ന്റ",
    "ত্\u200d": "ৎ",
    "र्\u200d": "ऱ्",  # Marathi's eyelash ra
    # Vowels that are put together from their strokes.
    **_pair("अा अो अौ अॉ आे आै एे एॅ ाे ाै ाॅ", "आ ओ औ ऑ ओ औ ऐ ऍ ो ौ ॉ"),
    **_pair("અા અે અૈ અો અૌ ાે ાૈ", "આ એ ઐ ઓ ઔ ો ૌ"),
    **_pair("ਅਾ ਅੈ ਅੌ ੲਿ ੲੀ ੲੇ ੳੁ ੳੂ ੳੋ", "ਆ ਐ ਔ ਇ ਈ ਏ ਉ ਊ ਓ"),
    **_pair("অা ଅା ଏୗ ଓୗ ഇൗ ഉൗ എെ ഒാ ഒൗ െെ", "আ ଆ ଐ ଔ ഈ ഊ ഐ ഓ ഔ ൈ"),
    **_pair("අා අැ අෑ උෟ එ් එෙ ඔෟ ఒౕ ఒౌ ಒೌ", "ආ ඇ ඈ ඌ ඒ ඓ ඖ ఓ ఔ ಔ"),
    **_pair("เเ ເເ װ ױ ײ", "แ ແ וו וי יי"),
    "\u0d4c": "\u0d57",  # Malayalam's au, with and without its left part
    "ஶ்ரீ": "ஸ்ரீ",
    "\u17d2\u178a": "\u17d2\u178f",  # Khmer's da and ta have one shape below another letter
    "\u0647\u200c": "\u06d5",  # the Kurdish vowel
    "\u06c0": "\u0647\u0654",
    "||": "ǁ",
}
_SEQUENCE = re.compile("|".join(map(re.escape, sorted(_SEQUENCES, key=len, reverse=True))))
_THAI_AND_LAO_TONES = "\u0e48-\u0e4b\u0ec8-\u0ecb"
_TONE_BEFORE_VOWEL = re.compile(f"([{_THAI_AND_LAO_TONES}])([\u0e31\u0e34-\u0e37\u0eb1\u0eb4-\u0eb7\u0ebb])")
_AM = re.compile(f"[\u0e4d\u0ecd]([{_THAI_AND_LAO_TONES}]?)([\u0e32\u0eb2])")  # its ring, a tone mark, and its stroke

_LOOKALIKES = str.maketrans(
    {
        **dict(zip("αειοͻγηωβχυκ", "aɛioɔɣŋꞷꞵꭓʋk", strict=True)),  # Greek
        **dict(zip("аеіјорсѕухкһԛԝәԑєӕөӡӏ", "aeijopcsyxkhqwəɛɛæɵʒi", strict=True)),  # Cyrillic
        **dict(zip("ǝɡɷðɂ", "əgꞷđʔ", strict=True)),
        **dict(zip("ہك၀", "هکဝ", strict=True)),
        "ҫ": "c\u0327",
        "ɨ": "i\u0335",
        "ʉ": "u\u0335",
        "\u0336": "\u0335",
        # Two ways each to draw the marks below ẹ, ș and ḵ.
        "\u0329": "\u0323",
        "\u0326": "\u0327",
        "\u0332": "\u0331",
        # The tatweel only stretches a word, and the others only select a glyph.
        **dict.fromkeys("\u0640\u034f\u180b\u180c\u180d\u180f"),
        **dict.fromkeys(map(chr, [*range(0xFE00, 0xFE10), *range(0xE0100, 0xE01F0)])),
    }
)
_PALOCHKA = re.compile("(?<=[гкптхцчГКПТХЦЧ])[1lI]")
_CLICKS = {"!": "ǃ", "|": "ǀ", "‡": "ǂ"}
_CLICK = re.compile(r"[!|‡](?=[^\W\d])")  # letters in Khoekhoe and its neighbors
_DOT_OF_I = re.compile("(?<=[ij])\u0307")  # Lithuanian keeps the dot under an accent, and folding gives İ a second one
_ACCENTED_DOTLESS_I = re.compile("ı(?=[\u0300-\u0314])")
_INNER_YEH = re.compile(r"\u064a(?![\u0654])(?=[\u064b-\u0652]*[^\W\d])")


def fold_letters(text: str, *, has_dotless_i: bool, has_two_yehs: bool) -> str:
    """Return a text in lower case and in Unicode's decomposed form, with one encoding for each letter and digit.

    Args:
        text: Any text. Its punctuation stays.
        has_dotless_i: Whether I is the capital of ı, as in Turkish, and not of i.
        has_two_yehs: Whether the Arabic and the Persian yeh are different letters at the end of a word, as in Pashto.
            Elsewhere in a word they have the same shape.
    """
    text = _SEQUENCE.sub(lambda match: _SEQUENCES[match[0]], _PALOCHKA.sub("ӏ", text))
    text = unicodedata.normalize("NFKC", text)
    if has_dotless_i:
        text = text.replace("I", "ı")
    # Folding would turn ß into ss, which spells other words.
    text = "ß".join(part.casefold() for part in re.split("[ßẞ]", text))
    text = unicodedata.normalize("NFD", text).translate(_LOOKALIKES)
    text = _ACCENTED_DOTLESS_I.sub("i", _DOT_OF_I.sub("", text)).replace("y\u030b", "y\u0308")  # the last is Chuvash
    text = _AM.sub(lambda match: match[1] + chr(ord(match[2]) + 1), _TONE_BEFORE_VOWEL.sub(r"\2\1", text))
    text = _INNER_YEH.sub("\u06cc", text) if has_two_yehs else re.sub("\u064a(?!\u0654)", "\u06cc", text)
    text = _CLICK.sub(lambda match: _CLICKS[match[0]], text)
    return re.sub(r"\d", lambda digit: str(unicodedata.decimal(digit[0])), text)
