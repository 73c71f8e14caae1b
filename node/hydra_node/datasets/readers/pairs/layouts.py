"""Recognize a table of pairs of answers by the names of its columns."""

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache

from hydra_node.datasets.columns import abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers import ReadOptions
from hydra_node.datasets.readers.column_names import matches, normalize

_ANSWER = (
    "(?:(?:model|assistant)_)?(?:answer|response|output|completion|reply|generation|summary|conversation|human_ref)"
)
_RANKED = (
    *(
        (
            f"(?:{_ANSWER}_)?{better}(?:_{_ANSWER}|_text|_messages)?",
            f"(?:{_ANSWER}_)?{worse}(?:_{_ANSWER}|_text|_messages)?",
        )
        for better, worse in (
            ("(?:chosen|accepted)", "reject(?:ed)?"),
            ("preferred", "(?:(?:non|not|less)_?preferred|dispreferred|rejected)"),
        )
    ),
    (f"(?:good|better|winning)_{_ANSWER}", f"(?:bad|worse|losing)_{_ANSWER}"),
    ("response_j", "response_k"),
    (f"{_ANSWER}|messages", f"rejected_(?:{_ANSWER}|messages)"),
)
"""The patterns of the names of a chosen and a rejected answer."""
_SIDES = (("a", "b", "c"), ("0", "1", "2"), ("1", "2", "3"), ("left", "right", "middle"))
"""The endings of the names of two answers, and that of a third, with which the table would be a quiz."""
_SYSTEM = "system(_(prompt|message|instruction))?|sys_prompt"
_CONTEXT = (
    *("(chat_|conversation_)?history", "conversations?", "messages", "instruction", "context", "prompt", "user_prompt"),
    *("question", "problem", "query", "input"),
)
"""The names of the columns that make up a prompt, in the order in which they are joined."""
_TOOLS = "tools|functions"
_VERDICTS = (
    r"votes|judge?ments|preferences|(vote|annotator|judge|rater)_?\d+",
    r"winner|overall_preference|preference(_strength)?|preferred|better(_(response|answer))?(_id)?|best|choice|chosen",
    r"vote|verdict|judge?ment|labels?",
)
"""The names of the columns that say which answer won, in tiers of decreasing priority."""
_SCORES = ("votes", "winner", "winner_model", "score", "rating", "avg_rating", "reward")


@dataclass(frozen=True)
class Layout:
    """The columns of a table that hold a prompt, two answers and the judgment of those.

    Attributes:
        answers: The columns of the first and the second answer.
        sides: How the table's names and verdicts call the answers, such as ("a", "b"). Empty if the first answer is
            always the chosen one.
        context: The columns that make up the prompt, in order. There are none if both answers begin with it.
        system: The column of system prompts, or "".
        tools: The column of tools, or "".
        verdicts: The columns whose cells name the better answer.
        twins: The further properties of each answer, such as "model" for `model_a` and `model_b`, with their columns.
    """

    answers: tuple[str, str]
    sides: tuple[str, ...] = ()
    context: tuple[str, ...] = ()
    system: str = ""
    tools: str = ""
    verdicts: tuple[str, ...] = ()
    twins: tuple[tuple[str, str, str], ...] = ()

    @property
    def scores(self) -> tuple[str, ...]:
        """The two columns of numbers that rate the answers, if the table has such."""
        return next((tuple(columns) for name in _SCORES for twin, *columns in self.twins if twin == name), ())

    @property
    def columns(self) -> frozenset[str]:
        """The columns from which the prompt, the answers and the votes are read."""
        return frozenset({*self.answers, *self.context, self.system, self.tools, *self.verdicts} - {""})


def find_layout(columns: Iterable[str], options: ReadOptions) -> Layout | None:
    """Return the layout of a table with these columns, or None if its names or the `options` speak against pairs."""
    if options.text or options.image or options.completion or options.messages or options.label_kind:
        return None
    kept = tuple(name for name in columns if name not in options.drop)
    return _find_layout(kept, options.prompt, options.chosen, options.rejected, options.label)


@lru_cache(64)
def _find_layout(columns: tuple[str, ...], prompt: str, chosen: str, rejected: str, label: str) -> Layout | None:
    found = Layout((chosen, rejected)) if chosen else _ranked_answers(columns) or _unranked_answers(columns, _ANSWER)
    if found is None and prompt and label:  # no other task has both, so the answers may have any name
        found = _unranked_answers(columns, ".+")
    if found is None or (label and not found.sides):
        return None
    others = [name for name in columns if name not in found.answers]
    context = [name for pattern in _CONTEXT for name in _named(others, pattern)]
    if prompt:
        context = [prompt] if prompt in columns else prompt.split(",")
    others = [name for name in others if name not in context]
    tiers = ([label] if label else _named(others, tier) for tier in _VERDICTS)
    return replace(
        found,
        context=tuple(context),
        system=next(iter(_named(others, _SYSTEM)), ""),
        tools=next(iter(_named(others, _TOOLS)), ""),
        verdicts=tuple(next(filter(None, tiers), ())) if found.sides else (),
        twins=tuple(_twins(others, found.sides or ("chosen", "rejected"))),
    )


def require_columns(layout: Layout, columns: Collection[str]) -> None:
    """Raise InvalidDataError if the user has named a column of the `layout` that is not among a table's `columns`."""
    if absent := sorted(layout.columns.difference(columns)):
        raise InvalidDataError(f"there is no column {absent[0]!r}", expected=f"one of {abbreviate(list(columns), 20)}")


def _ranked_answers(columns: Sequence[str]) -> Layout | None:
    for better, worse in _RANKED:
        chosen, rejected = _named(columns, better), _named(columns, worse)
        if chosen and rejected:
            return Layout((min(chosen, key=len), min(rejected, key=len)))
    return None


def _unranked_answers(columns: Sequence[str], pattern: str) -> Layout | None:
    """Return the two columns whose names match a `pattern` but for their side. Several of any name are ambiguous."""
    spelled = {normalize(name).replace("_", "") for name in columns}
    found = []
    for first, second, third in _SIDES:
        for stem, one, other in _twins(columns, (first, second)):
            has_more = any(stem.replace("_", "") + each in spelled for each in (third, "0") if each != first)
            if re.fullmatch(pattern, stem) and not has_more:
                found.append(Layout((one, other), (first, second)))
    return found[0] if len(found) == 1 or (found and pattern == _ANSWER) else None


def _twins(columns: Sequence[str], sides: Sequence[str]) -> Iterable[tuple[str, str, str]]:
    """Yield each stem that the names of two columns share but for their side, as in `model_a`, with those columns."""
    first, second = (_by_stem(columns, side) for side in sides)
    return ((stem, name, second[stem]) for stem, name in first.items() if stem in second)


def _by_stem(columns: Sequence[str], side: str) -> Mapping[str, str]:
    joint = "_?" if side.isdigit() else "_"
    found = ((re.fullmatch(f"(.*?[a-z]){joint}{side}|{side}_(.+)", normalize(name)), name) for name in columns)
    return {match[1] or match[2]: name for match, name in found if match}


def _named(columns: Iterable[str], pattern: str) -> list[str]:
    return [name for name in columns if matches(pattern, name)]
