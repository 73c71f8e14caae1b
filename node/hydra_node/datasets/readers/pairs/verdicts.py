"""Read which of two answers people preferred, from a verdict, from several votes, or from a score for each answer."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from enum import StrEnum
from typing import Any

from hydra_node.datasets.readers import conversations, values
from hydra_node.datasets.readers.batches.rows import Record
from hydra_node.datasets.readers.column_names import matches, normalize
from hydra_node.datasets.readers.pairs.layouts import Layout

_TIE = r"(tie|draw)(_.+)?|tied|equal(ly_.+)?|same|both(_?(good|bad))?|neither|no_preference|="
_SIDE = r"(?:(?:model|answer|response|output|option|completion|assistant)_?)?(\w+?)(?:_(?:is_better|wins))?"
_WORDS = (("a", "b"), ("first", "second"), ("left", "right"))
_VOTE_FIELDS = "vote|choice|winner|preference|verdict|label|value|score"
_SCALES = "overall_preference|preference_strength"  # from -3 to 3
_MAX_VOTES = 100_000
_SEPARATORS = re.compile(r"""[,;|\[\]]|['"]\s*['"]|['"]""")


class Vote(StrEnum):
    """One person's judgment of two answers."""

    FIRST = "a"
    SECOND = "b"
    TIE = "tie"


def majority(votes: Sequence[Vote]) -> Vote | None:
    """Return the vote that more than half of the people cast, or None if there is none."""
    return next((vote for vote, count in Counter(votes).items() if 2 * count > len(votes)), None)


def read_votes(record: Record, layout: Layout) -> tuple[Vote, ...]:
    """Return the votes in a row, which has none if nobody has judged it. Raises ValueError for an unknown verdict.

    A row that names its chosen answer has one vote for it. If scores say otherwise, it has theirs as well.
    """
    scored = _compare_scores(record, layout)
    if not layout.sides:
        is_tie = any(matches("status|winner|verdict", name) and _is_tie(cell) for name, cell in record.items())
        if is_tie or scored is Vote.TIE:
            return (Vote.TIE,)
        return (Vote.FIRST, Vote.SECOND) if scored is Vote.SECOND else (Vote.FIRST,)
    if not layout.verdicts:
        return (scored,) if scored else ()
    return tuple(vote for name in layout.verdicts for vote in _votes_in(record.get(name), name, layout))


def numbers_in(record: Record, layout: Layout) -> set[str]:
    """Return which of "0" and "2" a row's verdicts have, if its answers are called 1 and 2."""
    if layout.sides != ("1", "2"):
        return set()
    cells = (str(record.get(name)) for name in layout.verdicts if not matches(_SCALES, name))
    return {digit for cell in cells if ":" not in cell for digit in re.findall(r"(?<![\d.])[02](?!\d)", cell)}


def _compare_scores(record: Record, layout: Layout) -> Vote | None:
    names = [values.to_name(record.get(name)).lower() for name in layout.scores]
    scores = [{"true": 1.0, "false": 0.0}.get(name, values.parse(name)[1]) for name in names]
    first, second = scores or (None, None)
    if first is None or second is None:
        return None
    if first == second:
        return Vote.TIE
    return Vote.FIRST if first > second else Vote.SECOND


def _votes_in(cell: Any, column: str, layout: Layout) -> Iterator[Vote]:
    """Yield the votes in a cell: one, a list of them, that list written as text, or the number for each answer."""
    if isinstance(cell, str) and cell.lstrip().startswith(("{", "[{")):
        cell = conversations.parse_written(cell)
    if isinstance(cell, dict):
        if named := [value for name, value in cell.items() if matches(_VOTE_FIELDS, name)]:
            yield from _votes_in(named[0], column, layout)
            return
        for name, value in cell.items():
            yield from _counted_votes(name, value, column, layout)
    elif isinstance(cell, list):
        for each in cell:
            yield from _votes_in(each, column, layout)
    else:
        text = values.to_text(cell)
        parts = _SEPARATORS.split(re.sub(r"(?<=\d)\s+(?=-?\d)", ",", text))
        names = [name for name in map(values.to_name, parts) if name not in values.MISSING]
        yield from (_to_vote(name, column, layout) for name in names)


def _counted_votes(name: str, value: Any, column: str, layout: Layout) -> Iterator[Vote]:
    """Yield the votes of one field of an object, which has either a count for each answer or a vote for each person."""
    if isinstance(value, int) and (_is_tie(name) or _side_of(name, layout)):
        if not 0 <= value <= _MAX_VOTES:
            raise ValueError(f"column {column!r}: {value} is not a number of votes from 0 to {_MAX_VOTES:,}")
        yield from [_to_vote(name, column, layout)] * value
    else:
        yield from _votes_in(value, column, layout)


def _to_vote(name: str, column: str, layout: Layout) -> Vote:
    number = values.parse(name)[1]
    if number is not None and matches(_SCALES, column):
        return Vote.TIE if not number else Vote.FIRST if number < 0 else Vote.SECOND
    if name in ("0", "1") and matches("human_ref_a", layout.answers[0]):  # the Stanford Human Preferences
        return Vote.FIRST if name == "1" else Vote.SECOND
    if _is_tie(name) or (name == "0" and layout.sides == ("1", "2")):
        return Vote.TIE
    if side := _side_of(name, layout):
        return side
    # Beside answers that are called a and b, a 1 means the first in some datasets, and the second in others.
    raise ValueError(
        f"column {column!r}: cannot tell which answer {name[:60]!r} means; write {', '.join(layout.sides)} or tie"
    )


def _side_of(name: str, layout: Layout) -> Vote | None:
    found = None if name.startswith("-") else re.fullmatch(_SIDE, normalize(name))
    for first, second in (layout.sides, *_WORDS, map(normalize, layout.answers)):
        for spelling in (normalize(name), found[1]) if found else ():
            if spelling in (first, second):
                return Vote.FIRST if spelling == first else Vote.SECOND
    return None


def _is_tie(cell: Any) -> bool:
    return isinstance(cell, str) and matches(_TIE, cell)
