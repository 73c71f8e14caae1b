"""One sample in a line of the plan, with its targets marked. The data may be a stranger's, so the line is escaped."""

from collections.abc import Sequence
from itertools import groupby
from typing import Any

from hydra_node.datasets.columns import Column, Row, with_role

LEGEND = "the model learns what is in [[ ]]"
_TEXT_CHARACTERS = 300
_CELL_CHARACTERS = 40
_SHOWN_PARTS = 8


def shorten(text: str, limit: int = _TEXT_CHARACTERS) -> str:
    """Escape what a terminal would act on, and cut out the middle: special tokens stand at a text's two ends."""
    escaped = "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)
    if len(escaped) <= limit:
        return escaped
    return f"{escaped[: limit // 2]} ... {escaped[-limit // 2 :]}"


def mark(target: str) -> str:
    """Return a text as the plan shows a target."""
    return f"[[{shorten(target)}]]"


def describe_tokens(tokenizer: Any, ids: Sequence[int], is_target: Sequence[bool]) -> str:
    """Decode a sequence, and mark each run of targets. Of a long conversation, only the ends are shown."""
    parts = []
    for is_marked, run in groupby(zip(ids, is_target, strict=True), key=lambda pair: pair[1]):
        text = tokenizer.decode([token for token, _ in run])
        parts.append(mark(text) if is_marked else shorten(text))
    if len(parts) > _SHOWN_PARTS // 2:
        parts[2:-2] = [" ... "]
    return "".join(parts)


def describe_row(columns: Sequence[Column], row: Row) -> str:
    """Show the first inputs and the label of a row of a table, or of an image."""
    inputs = with_role(columns, "input")
    cells = [f"{shorten(each.name, _CELL_CHARACTERS)}={_cell(each, row[each.name])}" for each in inputs[:_SHOWN_PARTS]]
    if len(inputs) > _SHOWN_PARTS:
        cells.append(f"and {len(inputs) - _SHOWN_PARTS:,} more")
    label = with_role(columns, "label")[0]
    return f"{', '.join(cells)} -> {mark(_cell(label, row[label.name]))}"


def _cell(column: Column, value: Any) -> str:
    if value is None:
        return "(missing)"
    if column.kind == "number":
        return f"{value:.10g}"
    if column.kind == "category":
        return shorten(column.names[value], _CELL_CHARACTERS)
    return f"({column.describe()})"
