"""Turn the records that tools export into plain rows: flatten nested fields, and recognize additional header rows."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from itertools import takewhile
from typing import Any

from hydra_node.datasets.readers import values
from hydra_node.datasets.readers.batches.rows import Record

_MAX_FURTHER_HEADERS = 2


def flatten(record: Record, whole: Collection[str]) -> Record:
    """Return a record in which each field of a nested object is a column of its own, named by its path.

    `{"data": {"audio": "a.wav"}}` becomes `{"data.audio": "a.wav"}`. Lists add nothing to a path. If all objects in a
    list agree on a field, as two annotators may, the column has that value. Otherwise it has the list of the values.

    Args:
        record: A row as its file has it.
        whole: The lowercase names of the columns to leave as they are. Conversations and files always stay whole.
    """
    flat = {}
    for name, cell in record.items():
        if not has_fields(cell) or name.lower() in whole:
            flat[name] = cell
            continue
        distinct = defaultdict[str, dict[str, Any]](dict)
        for path, value in _leaves(name, cell):
            distinct[path][values.to_text(value)] = value
        flat |= {path: values.without_list(list(found.values())) for path, found in distinct.items()}
    return flat


def has_fields(cell: Any) -> bool:
    """Return whether a cell is an object or a list of objects, other than a file, a waveform or a conversation."""
    if isinstance(cell, list):
        are_objects = bool(cell) and all(isinstance(each, dict) and has_fields(each) for each in cell)
        return are_objects and cell[0].keys().isdisjoint(("role", "from"))
    return isinstance(cell, dict) and "array" not in cell and not isinstance(cell.get("bytes"), bytes)


def _leaves(path: str, cell: Any) -> Iterator[tuple[str, Any]]:
    """Yield the path and the value of each innermost field that is not empty."""
    if isinstance(cell, list) and (len(cell) <= 1 or has_fields(cell)):
        for each in cell:
            yield from _leaves(path, each)
    elif has_fields(cell):
        for name, value in cell.items():
            yield from _leaves(f"{path}.{name}", value)
    elif cell is not None:
        yield path, cell


def count_further_headers(first_rows: Sequence[Record]) -> int:
    """Return how many of a table's first data rows are really additional headers, such as questions or units.

    Such a row has words in every column in which the later `first_rows` have varied numbers or dates. One such column
    is too little evidence, because its first value may merely be something like "<0.5".
    """
    body = first_rows[_MAX_FURTHER_HEADERS:]
    columns = {name: {values.to_name(each.get(name)) for each in body} - values.MISSING for name in first_rows[0]}
    measured = [name for name, cells in columns.items() if len(cells) > 2 and all(map(values.is_number_or_date, cells))]

    def is_header(record: Record) -> bool:
        cells = [values.to_name(record.get(name)) for name in measured]
        return len(cells) > 1 and not any(each in values.MISSING or values.is_number_or_date(each) for each in cells)

    return len(list(takewhile(is_header, first_rows[:_MAX_FURTHER_HEADERS])))
