"""Read the written texts and word lists that a speech job's n-gram model learns from, beside the transcripts."""

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.parsing.files import File, SourceContext
from hydra_node.datasets.readers.speech.annotation_files import is_timed_text
from hydra_node.models.options import InvalidRequestError, Note
from hydra_node.models.speech.alphabet import Spelling
from hydra_node.models.speech.ngrams import MAX_CHARACTERS, without_sentences

_NOTABLE_SHARE = 0.1  # of a text, above which it is probably in another spelling or language


class WrittenTexts(NamedTuple):
    """The `texts` of a speech job's files by name, and the transcripts of the test set, which must not count."""

    texts: Mapping[str, str]
    tested: Sequence[str] = ()


def is_written_text(source: str) -> bool:
    """Return whether a source of data is a plain text file, which beside recordings counts as a written text."""
    path = Path(source)
    return path.suffix.lower() == ".txt" and path.is_file() and not is_timed_text(path)


def read_texts(sources: Mapping[str, str], options: ReadOptions, note: Note) -> dict[str, str]:
    """Return the content of some text files, given their paths by the user's names for them.

    Raises:
        InvalidDataError: A file is not in the encoding of `options`.
        InvalidRequestError: The files are too long.
    """
    texts = {}
    room = MAX_CHARACTERS
    for name, path in sources.items():
        with File(Path(path), name, SourceContext(note, options, lambda _: "")).as_text() as file:
            texts[name] = file.read(room + 1)
        room -= len(texts[name])
        if room < 0:
            what = f"with {name}, the written texts have more than {MAX_CHARACTERS:,} characters"
            raise InvalidRequestError(what, remedy="keep the parts that are most like what people will say")
    return texts


def spell_texts(
    texts: Mapping[str, str], letters: str, trained: Sequence[str], held_out: Iterable[str], note: Note
) -> tuple[str, ...]:
    """Return the lines of some written texts in a model's letters, without the sentences on which it is tested.

    Args:
        texts: The content of each file, by name.
        letters: The model's letters. A word with any other is left out.
        trained: The transcripts that the model trains on.
        held_out: The transcripts that it is scored on.
        note: Receives what was read and left out.
    """
    spelling = Spelling.of(trained)
    unseen = set(map(spelling.spell, held_out)).difference(map(spelling.spell, trained))
    foreign = re.compile(f"[^{re.escape(letters)}]")
    kept: list[str] = []
    for name, text in texts.items():
        cased = text if any(map(str.islower, letters)) or not spelling.uses_capitals else text.upper()
        lines = without_sentences(map(spelling.spell, cased.splitlines()), unseen)
        parts = [part for line in lines for part in _known_parts(line, foreign)]
        total, usable = (sum(len(each) - each.count(" ") for each in group) for group in (lines, parts))
        note(f"{name}: {usable:,} letters of written text")
        if usable < (1 - _NOTABLE_SHARE) * total:
            unknown = abbreviate(list(dict.fromkeys(foreign.findall("".join(lines)))))
            note(f"WARNING: {1 - usable / total:.0%} of {name} has letters that no transcript has, such as {unknown}")
        kept += parts
    return tuple(dict.fromkeys(kept))


def _known_parts(line: str, foreign: re.Pattern[str]) -> list[str]:
    """Return the stretches of a line between the words that have a `foreign` letter."""
    marked = " ".join("\n" if foreign.search(word) else word for word in line.split())
    return [part.strip() for part in marked.split("\n") if part.strip()]
