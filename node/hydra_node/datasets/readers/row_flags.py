"""Recognize the fields by which a source says that a row or a message is no example to learn from."""

import re
from collections.abc import Collection, Iterator, Mapping
from enum import Enum, auto
from typing import Any

from hydra_node.datasets.readers import headings


class FlagScope(Enum):
    """Where a field stands, which decides how readily it is taken for a flag."""

    INPUT = auto()  # a table's model would read it, so `weight` and `approved` are just data
    UNUSED = auto()  # the model does not read it
    RESPONSE = auto()  # it is unused beside a response that the model would imitate, so it may judge that


_NO = r"0|-1|false|no?|f|falsch|faux|falso|nein|non|não|нет|否"
_YES = r"1|true|y(es)?|t|wahr|vrai|verdadero|ja|oui|s[ií]m?|да|是"
_TICK = r"[x*✓✔☑✅]\ufe0f?|checked"
_MARKED = rf"(?!({_NO}|-|ok|keep|included?|unchecked)$)(?s:.+)"  # people write a yes, a cross or their reason
_NO_RESPONSE = r"(imported )?spam|(survey |offline )*preview|(survey )?test|duplicate|excluded?|withdrawn"
_REJECTED = r"reject(ed)?|ignored?|skip(ped)?|discard(ed)?|deleted|invalid|(validation.status.)?not.approved"
_DISLIKED = r"bad|poor|wrong|incorrect|neg(ative)?|(thumbs?.?)?down(vote)?|disliked?|un(safe|helpful|desirable)|👎"
_PREFIX = r"((is|was|should|do)_)?"
TRAIN = _PREFIX + r"(train(able|ing)?|use_(for|in)_train(ing)?|((compute|calculate)_)?loss(_mask)?|learn)"
"""The pattern of the names of flags that say whether to train on something."""
_INCLUDE = _PREFIX + r"(include|keep)(_(row|case|in_analysis))?"
_EXCLUDE = _PREFIX + r"(to_)?(excl(uded?|usion)?|ignore|omit|discard|remove)(_(row|case|flag|reason|from_\w+))?"
_SPLIT = r"split|subset|set|partition"
_FORM_STATUS = r"(\w+_)?complete"
_WEIGHT = r"(sample|example|loss|row)_weight"
_JUDGMENT = (
    r"(\w+_)?(label|rating|score|reward|weight|feedback|quality|votes?|thumbs?|verdict)|stars|rank|kto_tag"
    r"|helpfulness|correctness|bewertung|calificación|valoración|évaluation|avaliação|оценка|评分|評価"
)
_NUMBER = re.compile(r"-?\d+(\.\d+)?")

# Each rule is the pattern of a name, and that of the values that speak against a row.
_ALWAYS = (
    (_SPLIT, "test(ing)?|val(id(ation)?)?|dev|eval"),
    ("is_train|use_(for|in)_train(ing)?", _NO),
    ("train", "false"),
    (_INCLUDE, _NO),
    (f"{_EXCLUDE}|do_not_(train|use)", _MARKED),
    (_WEIGHT, "0"),
)
_IF_UNUSED = (
    (TRAIN, _NO),
    (_PREFIX + "(included?|keep|use|usable|valid|approved|accepted|finished|consent|review_result)", _NO),
    (_PREFIX + "(cancell?ed|skip(ped)?|ignored|deleted|removed|rejected|discarded|flagged)", f"{_YES}|{_TICK}"),
    (r"answer|(\w+_)?status|review(_state)?|decision|verdict", f"{_REJECTED}|{_NO_RESPONSE}"),
    (_FORM_STATUS, "0|incomplete"),
    ("weight", "0"),
)
_BESIDE_RESPONSES = (
    (_PREFIX + "(good|correct|helpful|safe|liked?|chosen|preferred|desirable|verified|passed|success|thumbs_up)", _NO),
    (_PREFIX + "(bad|wrong|toxic|harmful|unsafe|spam|disliked?|thumbs_down|mask(ed)?)", _YES),
    (_JUDGMENT, f"{_NO}|{_REJECTED}|{_DISLIKED}"),
)
_RULES = {
    FlagScope.INPUT: _ALWAYS,
    FlagScope.UNUSED: _ALWAYS + _IF_UNUSED,
    FlagScope.RESPONSE: _ALWAYS + _IF_UNUSED + _BESIDE_RESPONSES,
}


def objections(name: str, values: Collection[str], scope: FlagScope) -> list[str]:
    """Return those of a field's distinct values that speak against a row. Of unequal ratings, that is the worst."""
    name = name.rpartition(".")[2]  # as in metadata.rating
    numbers = [each for each in values if is_rating(name, each)] if scope is FlagScope.RESPONSE else []
    if headings.matches("rank", name):
        return sorted(numbers, key=float)[1:]
    if len(numbers) > 1:
        return [min(numbers, key=float)]
    patterns = [against for names, against in _RULES[scope] if headings.matches(names, name)]
    found = {each for against in patterns for each in values if re.fullmatch(against, each.lower())}
    # A file may be one split, and many REDCap projects never mark a form as complete.
    is_uniform = headings.matches(f"{_SPLIT}|{_FORM_STATUS}", name) and len(found) == len(values)
    return [] if is_uniform else sorted(found)


def ticks_wanted_rows(name: str, values: Collection[str]) -> bool:
    """Return whether a column only ticks the rows to include, so that an empty cell speaks against its row."""
    are_ticks = all(re.fullmatch(f"{_YES}|{_TICK}", each.lower()) for each in values)
    return bool(values) and are_ticks and headings.matches(_INCLUDE, name)


def single_values(fields: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name and the lowercase text of each single value, also from within objects such as `metadata`."""
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from single_values(value)
        elif isinstance(value, str | int | float):
            yield name, str(value).lower().removesuffix(".0")


def is_rating(name: str, value: str) -> bool:
    """Return whether a field beside a response rates or weights it with a number."""
    return headings.matches(_JUDGMENT, name) and _NUMBER.fullmatch(value) is not None


def are_yes_or_no(values: Collection[str]) -> bool:
    """Return whether all values are ways to write true or false."""
    return all(re.fullmatch(f"{_YES}|{_NO}", each.lower()) for each in values)
