"""Find the letters for which a host's page shows buttons to the people who write a collection's texts."""

import unicodedata
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain, islice
from threading import Lock

from cachetools import TTLCache

from hydra_node.collection.folder import Collection
from hydra_node.gateway.people.offers import first_instructions

MAX_LETTERS = 40
_SAMPLED_TEXTS = 2000  # of each kind, in which the letters are counted
_FEW_TEXTS = 200  # which may still lack some letters of their language

_letters = TTLCache[Collection, list[str]](maxsize=64, ttl=60)
_letters_lock = Lock()


def special_letters(collection: Collection, others: Iterable[Collection] = ()) -> list[str]:
    """Return the letters, with their marks, that a collection's writers need and an English keyboard lacks.

    They are those that stand alone in the collection's instructions, and the most common ones in its texts. While it
    has few texts, those of the group's `others` add theirs.
    """
    with _letters_lock:
        if not _letters.get(collection):
            own = list(_sample_texts(collection))
            borrowed = chain.from_iterable(map(_sample_texts, others)) if len(own) < _FEW_TEXTS else ()
            found = [*_listed_letters(collection), *_letters_by_frequency(own), *_letters_by_frequency(borrowed)]
            special = (each for each in dict.fromkeys(found) if not each.isascii())
            common = list(islice(special, MAX_LETTERS))
            _letters[collection] = sorted(common, key=lambda each: unicodedata.normalize("NFD", each))
        return _letters[collection]


def _listed_letters(collection: Collection) -> list[str]:
    words = map(_split_letters, first_instructions(collection.state).replace(",", " ").split())
    return [letters[0] for letters in words if len(letters) == 1]


def _letters_by_frequency(texts: Iterable[str]) -> list[str]:
    counts = Counter(letter for text in texts for letter in _split_letters(text.lower()))
    return [letter for letter, _ in counts.most_common()]


def _sample_texts(collection: Collection) -> Iterator[str]:
    state = collection.state
    names = [each.name for each in collection.terms.columns if each.kind == "text"]
    rows = [*state.prompts[:_SAMPLED_TEXTS], *(state.examples.rows[:_SAMPLED_TEXTS] if state.examples else ())]
    latest = chain.from_iterable(list(state.texts.entries.values())[-_SAMPLED_TEXTS:])
    return filter(None, chain((row.get(name) for row in rows if row for name in names), (each.text for each in latest)))


def _split_letters(text: str) -> list[str]:
    """Return a text's letters, each with its accents. The vowel signs of Indic scripts are letters of their own."""
    letters = [""]
    for character in unicodedata.normalize("NFC", text):
        if unicodedata.name(character, "").startswith("COMBINING") and 0 < len(letters[-1]) < 4:
            letters[-1] += character
        else:
            letters.append(character if unicodedata.category(character)[0] in "LM" or character == "’" else "")
    return list(filter(None, letters))
