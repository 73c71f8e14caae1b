"""Notice a column of prompts that repeats the response or another column, as a fully formatted example does.

A model that is shown the response learns to copy it. Its score is then excellent, so nothing later reveals the mistake.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from itertools import islice, permutations

from hydra_node.datasets.errors import InvalidDataError, spell_option
from hydra_node.datasets.readers import ReadOptions, Report, values
from hydra_node.datasets.readers.batches.rows import RowBatch, records_of
from hydra_node.datasets.readers.column_roles import Roles

_COMPARED_ROWS = 500
_COMPARED_CHARACTERS = 2000  # from the end of each text, which bounds the time for very long ones
_MOST = 0.8
_END_MARKERS = re.compile(r"(?: ?(?:<[^<> ]{1,30}>|### ?End)){0,3}")

_Texts = dict[str, str]


def check(batches: Iterable[RowBatch], roles: Roles, options: ReadOptions, report: Report) -> None:
    """Compare the prompts and the responses in the first rows of a table, and report what the prompts repeat.

    Raises:
        InvalidDataError: A column holds the response, and the user has not named that column as a prompt.
    """
    prompts = [name for name, each in roles.items() if each == ("text", "prompt")]
    response = next((name for name, each in roles.items() if each == ("text", "completion")), "")
    if not (prompts and response):
        return
    records = (record for _, record in islice(records_of(batches), _COMPARED_ROWS))
    rows = [{name: " ".join(values.to_text(each.get(name)).split()) for name in roles} for each in records]
    repeats = {outer: inner for outer, inner in permutations(prompts, 2) if _mostly(_contains, rows, outer, inner)}
    for name in prompts:
        # A passage may well contain the answer to a question about it, but neither the question nor always at its end.
        if _mostly(_contains if name in repeats else _ends_with, rows, name, response):
            leak = _leak_error(name, response, prompts)
            if not options.prompt:
                raise leak
            report(f"WARNING: {leak.what}")
        elif name in repeats:
            drop = spell_option("--drop", repeats[name])
            report(f"WARNING: column {name!r} repeats {repeats[name]!r}, so the model reads that twice; see {drop}")


def _leak_error(name: str, response: str, prompts: Sequence[str]) -> InvalidDataError:
    if len(prompts) > 1:
        remedy = f"pass {spell_option('--drop', name)} to leave that column out"
    else:
        remedy = f"remove the response from that column, or pass {spell_option('--text', name)} to learn whole texts"
    keep = f"{spell_option('--prompt', ','.join(prompts))} {spell_option('--completion', response)}"
    return InvalidDataError(
        f"column {name!r} already holds the response in {response!r}, so the model would learn to copy it",
        remedy=f"{remedy}, or {keep} if that is intended",
    )


def _mostly(holds: Callable[[str, str], bool], rows: Sequence[_Texts], outer: str, inner: str) -> bool:
    """Return whether a relation `holds` between two columns in most of the rows that have a text in both."""
    found = [holds(row[outer], row[inner][-_COMPARED_CHARACTERS:]) for row in rows if row[outer] and row[inner]]
    return sum(found) > _MOST * len(found) and 2 * len(found) >= len(rows)


def _contains(text: str, part: str) -> bool:
    return part in text


def _ends_with(text: str, part: str) -> bool:
    """Return whether a text ends with the whole words of `part`, apart from markers such as "</s>"."""
    before, found, after = text.rpartition(part)
    is_within_word = before[-1:].isascii() and before[-1:].isalnum()
    return bool(found) and not is_within_word and _END_MARKERS.fullmatch(after) is not None
