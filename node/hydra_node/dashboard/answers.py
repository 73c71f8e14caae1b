"""Turn what an exported model's script prints into the answer that the dashboard shows."""

import csv
import io
from pathlib import Path
from typing import Any

from hydra_node.datasets.readers.values import defuse_formula

MAX_SHOWN_ROWS = 1000
_TABLE_STARTS = ("label,p(", 'label,"p(')


def shorten_table(answer: str) -> str:
    """Return one line such as "Oak (92%)" for each row, if the `answer` is a table of probabilities as CSV."""
    return "\n".join(_answers(answer)) if answer.startswith(_TABLE_STARTS) else answer


def describe_rows(printed: str, download: Path) -> dict[str, Any]:
    """Return the JSON of the answers for a table, given the CSV that the model's script has `printed`.

    A single row, or any other output, is the `answer`. Of several rows,
    the first are listed as `answers`, and all are saved as `download`.
    """
    is_table = printed.startswith((*_TABLE_STARTS, "value\n"))
    answers = _answers(printed) if is_table else [printed]
    if len(answers) == 1:
        return {"answer": answers[0]}
    headings, *rows = csv.reader(io.StringIO(printed))
    with download.open("w", encoding="utf-8-sig", newline="") as file:  # without the mark, Excel garbles the letters
        table = csv.writer(file)
        table.writerow(["row", *headings])
        for number, (first, *chances) in enumerate(rows, 1):
            table.writerow([number, defuse_formula(first) if chances else first, *chances])
    return {"answers": answers[:MAX_SHOWN_ROWS], "rows": len(answers)}


def _answers(printed: str) -> list[str]:
    """Return each row's class with its probability, or its number."""
    _, *rows = csv.reader(io.StringIO(printed))
    return [f"{first} ({max(map(float, chances)):.0%})" if chances else first for first, *chances in rows]
