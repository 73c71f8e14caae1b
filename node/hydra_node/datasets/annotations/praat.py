"""Parse Praat's TextGrid files, as described at https://www.fon.hum.uva.nl/praat/manual/TextGrid_file_formats.html.

Praat reads only the numbers and the quoted texts of such a file, and passes over all labels between them. Read in the
same way, the long form and the short form are one format.
"""

import re
from collections.abc import Iterator

from hydra_node.datasets.annotations import Annotations, Segment, Tier, one_line, tiers, trigraphs

SAVE_AS_TEXT = 'open it in Praat, and choose "Save as text file"'
_TOKEN = re.compile(
    r'"(?P<text>(?:[^"]++|"")*+)"|![^\r\n]*|\[ *\d* *\]'
    r"|(?<![\w.])(?P<number>[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d+)?)"
)


def parse(text: str) -> Annotations:
    """Return the interval tiers of a TextGrid in the long or the short form. Raises ValueError if it is malformed."""
    tokens = _Tokens(text)
    if not (tokens.has_more and tokens.text().startswith("ooTextFile") and tokens.text() == "TextGrid"):
        raise ValueError(f"it is not a TextGrid in Praat's usual form; {SAVE_AS_TEXT}")
    tokens.number(), tokens.number()
    found = []
    for _ in range(int(tokens.number()) if tokens.has_more else 0):
        kind, name = tokens.text(), one_line(tokens.text())
        tokens.number(), tokens.number()
        entries = range(int(tokens.number()))
        if kind == "IntervalTier":
            speaker = tiers.speaker_in(name)
            read = [Segment(tokens.number(), tokens.number(), one_line(tokens.text()), speaker, name) for _ in entries]
            found.append(Tier(name, sorted(read)))
        else:
            for _ in entries:
                tokens.number(), tokens.text()
    if tokens.has_more:
        raise ValueError(f"line {tokens.line}: it has more tiers or intervals than it says")
    return Annotations(found)


class _Tokens:
    """The numbers and texts of a file, which are taken one by one."""

    def __init__(self, text: str) -> None:
        self._rest: Iterator[re.Match[str]] = (each for each in _TOKEN.finditer(text) if each.lastgroup)
        self._next = next(self._rest, None)

    @property
    def has_more(self) -> bool:
        return self._next is not None

    @property
    def line(self) -> int:
        assert self._next
        return self._next.string.count("\n", 0, self._next.start()) + 1

    def text(self) -> str:
        return trigraphs.to_unicode(self._take("text").replace('""', '"'))

    def number(self) -> float:
        return float(self._take("number"))

    def _take(self, kind: str) -> str:
        if self._next is None:
            raise ValueError("it is cut off")
        if self._next.lastgroup != kind:
            raise ValueError(f"line {self.line}: expected a {kind}, but found {self._next[0][:40]!r}")
        taken, self._next = self._next, next(self._rest, None)
        return taken[kind]
