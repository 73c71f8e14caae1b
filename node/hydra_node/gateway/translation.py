"""Translations of the gateway's page. An operator fills in a copy of `WORDS_FILE`, which lists every English text."""

import re
from pathlib import Path
from typing import Annotated, Literal, Self

import msgspec

from hydra_node.errors import HydraError

WORDS_FILE = Path(__file__).parent / "static" / "words.json"
MAX_FILE_BYTES = 1 << 20
_PLACEHOLDER = re.compile(r"\{[^{}]*\}")
# Browsers throw on a malformed tag wherever the page formats a number.
_LanguageTag = Annotated[str, msgspec.Meta(pattern=r"\A[a-z]{2,3}(-[A-Z][a-z]{3})?(-([A-Z]{2}|[0-9]{3}))?\Z")]


class Translation(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The texts of the gateway's page in another language, as an operator provides them in a JSON file.

    Attributes:
        language: A BCP 47 tag, such as "sw" or "pt-BR".
        direction: "rtl" for a script that runs from right to left, which also mirrors the layout.
        words: The translation of each English text. A text whose translation is empty or absent stays English.
    """

    language: _LanguageTag
    direction: Literal["ltr", "rtl"]
    words: dict[str, str]

    @classmethod
    def load(cls, file: Path) -> Self:
        """Read a translation from a JSON file, and check that each text keeps its {placeholders}.

        Raises:
            HydraError: The file is unreadable or malformed, or a translated text has other placeholders than the
                English.
        """
        try:
            with file.open(encoding="utf-8-sig") as opened:  # some editors on Windows write a byte order mark
                translation = msgspec.json.decode(opened.read(MAX_FILE_BYTES), type=cls)
        except (OSError, UnicodeError, msgspec.DecodeError, RecursionError) as error:
            expected = f"a filled-in copy of {WORDS_FILE}, in UTF-8"
            raise HydraError(f"cannot read the translation {file} ({error})", expected=expected) from None
        for english, translated in translation.words.items():
            placeholders = set(_PLACEHOLDER.findall(english))
            # A lost placeholder could hide the license or the pay from those who agree to them.
            if translated and set(_PLACEHOLDER.findall(translated)) != placeholders:
                raise HydraError(
                    f"{file}: the translation of {english!r} has other placeholders",
                    expected=", ".join(sorted(placeholders)) or "none",
                    remedy="leave the names in braces as they are",
                )
        return translation

    def describe_gaps(self) -> str:
        """Return a note that says how many of the page's texts are not translated, or "" if all of them are."""
        missing = [english for english in self.load(WORDS_FILE).words if not self.words.get(english)]
        if not missing or self.language == "en":
            return ""
        return f"the translation leaves {len(missing)} of the page's texts in English, such as {missing[0]!r}"

    def to_module(self) -> bytes:
        """Return the translation as a JavaScript module, which the server sends in place of static/translation.js.

        Texts that the page no longer has are left out.
        """
        words = {english: self.words[english] for english in self.load(WORDS_FILE).words if self.words.get(english)}
        return b"export default %b;" % msgspec.json.encode(msgspec.structs.replace(self, words=words))
