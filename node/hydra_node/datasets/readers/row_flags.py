"""Recognize the fields by which a source says that a row or a message is no example to learn from.

Logs of a chatbot and exports of annotation tools keep their bad answers, with a mark such as `rating: bad` beside them.
Training imitates every response, so it would learn those too.
"""

import re
from collections.abc import Collection, Iterator, Mapping
from enum import Enum, auto
from typing import Any

from hydra_node.datasets.readers import column_names


class FlagScope(Enum):
    """Where a field stands in a row, which decides how readily the field is taken for a flag."""

    INPUT = auto()  # a table's model would read it, so `weight` and `approved` are just data
    UNUSED = auto()  # the model does not read it
    RESPONSE = auto()  # it is unused beside a response that the model would imitate, so it may judge that


_NO = r"0|-1|false|no?|f|falsch|faux|falso|nein|non|não|нет|否|[✗✘❌]\ufe0f?"
_YES = r"1|true|y(es)?|t|wahr|vrai|verdadero|ja|oui|s[ií]m?|да|是"
_CHECK = r"[✓✔☑✅]\ufe0f?"
_TICK = rf"[x*]|{_CHECK}|checked"
_MARKED = rf"(?!({_NO}|-|ok|keep|included?|unchecked)$)(?s:.+)"  # people write a yes, a cross or their reason
_NO_RESPONSE = r"(imported )?spam|(survey |offline )*preview|(survey )?test|duplicate|excluded?|withdrawn"
_REJECTED = r"reject(ed)?|ignored?|skip(ped)?|discard(ed)?|deleted|invalid|(validation.status.)?not.approved"
_GOOD = r"good|correct|right|helpful|safe|accurate|acceptable|desirable|useful|relevant"
_LIKED = (
    rf"(very.)?({_GOOD})|great|excellent|perfect|best|high|ok(ay)?|fine|pos(itive)?|(thumbs?.?)?up(vote)?|liked?"
    rf"|pass(ed)?|success|accept(ed)?|approved?|chosen|valid|👍.?|{_CHECK}|gut|richtig|bon|bueno|bom|хорошо|好"
)
_DISLIKED = (
    rf"(very.)?(bad|poor|low)|(not.|un|in|ir)({_GOOD})|wrong|terrible|awful|worst|neg(ative)?|(thumbs?.?)?down(vote)?"
    r"|disliked?|fail(ed|ure)?|error|toxic|harmful|hallucinat(ed|ion)|👎.?|schlecht|mauvais|malo|ruim|плохо|差"
)
_CONDEMNED = r"bad|wrong|incorrect|rejected|thumbs?.?down|disliked?|un(safe|helpful|desirable)|👎.?"
"""The words that, unlike "low" or "negative", judge a response under any column's name."""
_PREFIX = r"((is|was|should|do)_)?"
_TRAIN = _PREFIX + r"(train(able|ing)?|use_(for|in)_train(ing)?|((compute|calculate)_)?loss(_mask)?|learn)"
_INCLUDE = _PREFIX + r"(include|keep)(_(row|case|in_analysis))?"
_EXCLUDE = _PREFIX + r"(to_)?(excl(uded?|usion)?|ignore|omit|discard|remove)(_(row|case|flag|reason|from_\w+))?"
_DISMISS = _PREFIX + r"(to_)?(ignore|discard|skip|remove|delete|reject|cancell?)(d|p?ed)?"
_STATUS = r"answer|(\w+_)?status|review|decision"
_SPLIT = r"split|subset|set|partition"
_FORM_STATUS = r"(\w+_)?complete"
_WEIGHT = r"(sample|example|loss|row)_weight"
_RATING = (
    r"(\w+_)?(rating|feedback|quality|thumbs?|verdict)|stars|helpfulness|correctness"
    r"|bewertung|calificación|valoración|évaluation|avaliação|оценка|评分|評価"
)
"""The names of fields that judge a response, whatever words they hold."""
_JUDGMENT = rf"{_RATING}|(\w+_)?(label|score|reward|weight|votes?)|rank|accuracy|preference|kto_tag"
"""The names of fields that judge a response if they hold numbers. Their words may also be topics."""
_OUTCOME = r"(\w+_)?(grade|result|outcome|status|review|eval(uation)?|judge?ment|assessment|annotation|reaction)"
_NUMBER = re.compile(r"(-?\d+(?:[.,]\d+)?)(?: ?(?:stars?|%|/ ?\d+))?")

# Each rule is the pattern of a name, and that of the values that speak against a row.
_ALWAYS = (
    (_SPLIT, "test(ing)?|val(id(ation)?)?|dev|eval"),
    (rf"(is_)?(train|consent)|use_(for|in)_train(ing)?|{_INCLUDE}", _NO),
    (f"{_EXCLUDE}|do_not_(train|use)", _MARKED),
    (_DISMISS, f"{_YES}|{_TICK}"),
    (_STATUS, "reject|ignore|spam|withdrawn|not.approved"),
    (_WEIGHT, "0"),
)
_IF_UNUSED = (
    (_TRAIN, _NO),
    (_PREFIX + "(included?|keep|use|usable|valid|approved|accepted|finished|consent|review_result)", _NO),
    (_PREFIX + "flagged", f"{_YES}|{_TICK}"),
    (f"{_STATUS}|review_state|verdict", f"{_REJECTED}|{_NO_RESPONSE}"),
    (_FORM_STATUS, "0|incomplete"),
    ("weight", "0"),
)
_BESIDE_RESPONSES = (
    (rf"(\w+_)?({_GOOD}|ok|liked?|chosen|preferred|verified|pass(ed)?|success(ful)?|thumbs_up)", f"{_NO}|{_DISLIKED}"),
    (rf"(\w+_)?({_DISLIKED}|errors|spam|mask(ed)?)", f"{_YES}|{_TICK}"),
    (f"{_JUDGMENT}|{_OUTCOME}", f"{_NO}|{_REJECTED}|{_DISLIKED}"),
)
_RULES = {
    FlagScope.INPUT: _ALWAYS,
    FlagScope.UNUSED: _ALWAYS + _IF_UNUSED,
    FlagScope.RESPONSE: _ALWAYS + _IF_UNUSED + _BESIDE_RESPONSES,
}


def objections(name: str, values: Collection[str], scope: FlagScope) -> list[str]:
    """Return those of a field's distinct `values` that speak against a row.

    Of unequal numbers that rate a response, they are those in the lower half of the range. Of words that rate it, they
    are all that are not known to be praise.
    """
    name = name.rpartition(".")[2]  # as in metadata.rating
    patterns = [against for names, against in _RULES[scope] if column_names.matches(names, name)]
    found = {each for against in patterns for each in values if re.fullmatch(against, each.lower())}
    if scope is FlagScope.RESPONSE:
        found.update(_low_ratings(name, values))
        if are_verdicts(values):
            found.update(each for each in values if re.fullmatch(_CONDEMNED, each.lower()))
    # A file may be one split, and many survey projects never mark a form as complete.
    is_uniform = column_names.matches(f"{_SPLIT}|{_FORM_STATUS}", name) and len(found) == len(values)
    return [] if is_uniform else sorted(found)


def _low_ratings(name: str, values: Collection[str]) -> list[str]:
    numbers = {each: number for each in values if (number := _rating(name, each)) is not None}
    if numbers:
        low, high = min(numbers.values()), max(numbers.values())
        if column_names.matches("rank", name):
            return [each for each, number in numbers.items() if number > low]
        return [each for each, number in numbers.items() if number < (low + high) / 2]
    if len(values) > 1 and column_names.matches(_RATING, name):
        return [each for each in values if not re.fullmatch(f"{_YES}|{_LIKED}", each.lower())]
    return []


def _rating(name: str, value: str) -> float | None:
    """Return the number with which a field rates or weights a response, or None if it does no such thing."""
    found = _NUMBER.fullmatch(value.lower()) if column_names.matches(_JUDGMENT, name) else None
    return float(found[1].replace(",", ".")) if found else None


def ticks_wanted_rows(name: str, values: Collection[str]) -> bool:
    """Return whether a column only ticks the rows to include, so that an empty cell speaks against its row."""
    are_ticks = all(re.fullmatch(f"{_YES}|{_TICK}", each.lower()) for each in values)
    return bool(values) and are_ticks and column_names.matches(_INCLUDE, name)


def are_verdicts(values: Collection[str]) -> bool:
    """Return whether all values are ways to write yes or no, or good or bad."""
    return all(re.fullmatch(f"{_YES}|{_NO}|{_LIKED}|{_DISLIKED}|{_REJECTED}", each.lower()) for each in values)


def find_message_flag(fields: Mapping[str, Any], role: str) -> str:
    """Return a field such as "weight 0", by which a message asks to be learned otherwise than its `role` implies.

    `fields` are those of the message that chat templates do not know. The result is "" if none of them is such a flag.
    """
    for name, value in _single_values(fields):
        if role == "assistant":
            is_default = value == "1" and name in ("weight", "loss_weight", "label")
            is_rated = _rating(name, value) is not None and not is_default
            is_flag = is_rated or bool(objections(name, [value], FlagScope.RESPONSE))
        else:
            is_flag = value == "true" and column_names.matches(_TRAIN, name)
        if is_flag:
            return f"{name[:60]} {value[:60]}"
    return ""


def _single_values(fields: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the name and the lowercase text of each single value, also from within objects such as `metadata`."""
    for name, value in fields.items():
        if isinstance(value, dict):
            yield from _single_values(value)
        elif isinstance(value, str | int | float):
            yield name, str(value).lower().removesuffix(".0")
