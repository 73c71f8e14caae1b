"""Turn texts into the letters that a CTC model writes."""

import re
import unicodedata
from collections.abc import Sequence
from typing import NamedTuple, Self

from hydra_node.models.exported.ctc_decoding import SPACE
from hydra_node.models.speech.orthography import Orthography

_HANGUL = re.compile("[\uac00-\ud7a3]+")


class Spelling(NamedTuple):
    """How a recognizer spells one language: by its `orthography`, and in lower case unless it `uses_capitals`."""

    orthography: Orthography
    uses_capitals: bool

    @classmethod
    def of(cls, transcripts: Sequence[str]) -> Self:
        """Infer the spelling from some transcripts."""
        joined = "".join(transcripts)
        return cls(Orthography.of(transcripts), sum(map(str.isupper, joined)) > sum(map(str.islower, joined)))

    def spell(self, text: str) -> str:
        """Return the letters that stand for a text, with single spaces between its words."""
        text = self.orthography.spell(text.replace(SPACE, " "))
        if not self.uses_capitals:
            text = text.replace("I", "ı") if self.orthography.has_dotless_i else text
            text = unicodedata.normalize("NFC", text.replace("İ", "i").lower())
        # Korean has thousands of syllables, but few letters. Other scripts do better with their marks attached.
        return _HANGUL.sub(lambda syllables: unicodedata.normalize("NFD", syllables[0]), text)


def frames_needed(letters: str) -> int:
    """Return the fewest frames in which CTC can write some `letters`. Two equal ones need a blank between them."""
    return len(letters) + sum(map(str.__eq__, letters, letters[1:]))
