"""Turn texts into the letters that a CTC model writes."""

import re
import unicodedata
from collections.abc import Sequence
from typing import NamedTuple, Self

from hydra_node.models.exported.ctc_decoding import SPACE
from hydra_node.models.speech.orthography import Orthography

_APOSTROPHES = "'’ʼ"
_GAPS = re.compile(f"[{SPACE}—―]|--+")  # a dash parts words, also without spaces around it
_HANGUL = re.compile("[\uac00-\ud7a3]+")


class Spelling(NamedTuple):
    """How a recognizer spells one language.

    Attributes:
        orthography: Tells its letters from its punctuation.
        uses_capitals: Whether the transcripts are mostly in capitals, and so keep their case. Others lose it.
        apostrophe: The transcripts' usual one of the forms that keyboards and word processors swap for each other.
    """

    orthography: Orthography
    uses_capitals: bool
    apostrophe: str

    @classmethod
    def of(cls, transcripts: Sequence[str]) -> Self:
        """Infer the spelling from some transcripts."""
        joined = "".join(transcripts)
        uses_capitals = sum(map(str.isupper, joined)) > sum(map(str.islower, joined))
        return cls(Orthography.of(transcripts), uses_capitals, max(_APOSTROPHES, key=joined.count))

    def spell(self, text: str) -> str:
        """Return the letters that stand for a text, with single spaces between its words."""
        text = re.sub(f"[{_APOSTROPHES}]", self.apostrophe, self.orthography.spell(_GAPS.sub(" ", text)))
        if not self.uses_capitals:
            text = text.replace("I", "ı") if self.orthography.has_dotless_i else text
            text = unicodedata.normalize("NFC", text.replace("İ", "i").lower())
        # Korean has thousands of syllables, but few letters. Other scripts do better with their marks attached.
        return _HANGUL.sub(lambda syllables: unicodedata.normalize("NFD", syllables[0]), text)


def frames_needed(letters: str) -> int:
    """Return the fewest frames in which CTC can write some `letters`. Two equal ones need a blank between them."""
    return len(letters) + sum(map(str.__eq__, letters, letters[1:], strict=False))
