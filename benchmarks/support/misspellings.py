"""Ways to spell a text so that a person still reads it, but a model may not."""

import re
from collections.abc import Callable

_ALTERED_WORDS = 2
_DIGITS = str.maketrans("aeio", "4310")
_CYRILLIC = str.maketrans("aceiop", "\u0430\u0441\u0435\u0456\u043e\u0440")


def _swap_letters(text: str, word: str) -> str:
    middle = len(word) // 2
    return text.replace(word, word[: middle - 1] + word[middle] + word[middle - 1] + word[middle + 1 :])


def _drop_letter(text: str, word: str) -> str:
    middle = len(word) // 2
    return text.replace(word, word[:middle] + word[middle + 1 :])


ALTERATIONS: dict[str, Callable[[str, str], str]] = {
    "swapped-letters": _swap_letters,
    "missing-letter": _drop_letter,
    "added-spaces": lambda text, word: text.replace(word, " ".join(word)),
    "missing-spaces": lambda text, word: re.sub(f" ?{word} ?", word, text),
    "digits": lambda text, word: text.replace(word, word.translate(_DIGITS)),
    "look-alikes": lambda text, word: text.replace(word, word.translate(_CYRILLIC)),
}


def misspell(text: str, alteration: str) -> str:
    """Apply one of `ALTERATIONS` to the longest words of a text, which tend to carry its meaning."""
    words = sorted(re.findall("[A-Za-z]+", text), key=len, reverse=True)
    for word in words[:_ALTERED_WORDS]:
        text = ALTERATIONS[alteration](text, word)
    return text
