"""Match what an organizer types into a search field, on a keyboard that may lack the language's accents."""

import re
import unicodedata
from collections.abc import Callable

# The accents of alphabets, and the optional vowels of Hebrew and Arabic. Other scripts' marks are letters in effect.
_ACCENTS = "[\u0300-\u036f\u1ab0-\u1aff\u1dc0-\u1dff\u0591-\u05bd\u064b-\u065f]*"


def searchable(text: str) -> str:
    """Return a text without case, and with each accent as a character of its own."""
    return unicodedata.normalize("NFKD", text).casefold()


def matcher(search: str) -> Callable[[str], bool]:
    """Return a test of whether a `searchable` text has all words of a search.

    The text may have further accents, so "omo" finds "Ọmọ", but "ọmọ" does not find "omo".
    """
    patterns = [re.compile(_ACCENTS.join(map(re.escape, word))) for word in searchable(search).split()]
    return lambda text: all(each.search(text) for each in patterns)
