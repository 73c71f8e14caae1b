"""The folder in which a contributor answers prompts: a CSV file, beside the prompts' photos or recordings.

An answer must repeat its prompt byte for byte, but a spreadsheet rewrites numbers, dates and line breaks. So the sheet
only shows each prompt, and names it by an ID from which its exact cells are restored.
"""

import base64
import csv
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
from PIL import Image

from hydra_node.datasets import audio, dates, items
from hydra_node.datasets.columns import Column, abbreviate
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.items import Item
from hydra_node.datasets.readers.table import Table
from hydra_node.datasets.readers.values import defuse_formula
from hydra_node.protocol.campaigns.prompts import Prompts
from hydra_node.protocol.campaigns.reading import complete_items, located_items, without_blank

SHEET_FILE = "metadata.csv"
_ID = Column("hydra_prompt", "text", "unused", shape=(256,))


def write_sheet(folder: Path, prompts: Prompts, indices: Sequence[int]) -> Path:
    """Write the prompts at `indices` into an empty `folder`, and return the file to fill in."""
    path = folder / SHEET_FILE
    # Without a byte order mark, Excel garbles every script but its own.
    with path.open("x", encoding="utf-8-sig", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(map(heading, (_ID, *prompts.columns, *prompts.answer_columns)))
        for number, index in enumerate(indices, 1):
            values = prompts.row(index)
            shown = [_show(column, values[column.name], folder / f"{number:04}") for column in prompts.columns]
            writer.writerow([_id_of(prompts.posted[index]), *shown, *[""] * len(prompts.answer_columns)])
    return path


def read_answers(table: Table, prompts: Prompts) -> list[tuple[str, Item]]:
    """Return the location and the item of each row of a sheet, or of a table with all of the campaign's columns.

    The rows of a sheet that were left blank are reported and left out.

    Raises:
        InvalidDataError: An answer does not fit its column, or the sheet is that of another campaign.
    """
    if _ID.name not in table.profiles:
        return complete_items(table, prompts.view)
    asked = [heading(column) for column in prompts.answer_columns if column.role != "unused"]
    table.keep_answered(asked, shown=[heading(column) for column in prompts.columns])
    table.report(f"using {abbreviate(prompts.names)} as the sponsor posted it")
    by_id = {_id_of(prompt): index for index, prompt in enumerate(prompts.posted)}
    written = [msgspec.structs.replace(column, name=heading(column)) for column in prompts.answer_columns]
    found = []
    for where, answer in located_items(table, [_ID, *written]):
        values = items.parse([_ID, *prompts.answer_columns], answer)
        index = by_id.get(values[_ID.name])
        if index is None:
            raise InvalidDataError(
                f"{where}: this campaign has no prompt {values[_ID.name]!r}",
                remedy=f"leave the column {_ID.name!r} as it was, and submit the sheet to the campaign that it is from",
            )
        try:
            found.append((where, items.encode(prompts.view.columns, values | prompts.row(index))))
        except InvalidDataError as error:
            raise InvalidDataError(f"{where}: {error.what}", expected=error.expected) from error
    return without_blank(table, prompts.view, found)


def heading(column: Column) -> str:
    """Return a column's name in a sheet. Files are listed under the names by which the readers look for them."""
    return column.kind if column.kind in ("image", "audio") else defuse_formula(column.name)


def _id_of(prompt: Item) -> str:
    return "p" + base64.b32encode(items.item_hash(prompt)[:10]).decode().lower()


def _show(column: Column, value: Any, stem: Path) -> str:
    """Return a prompt's cell. A photo or a recording is saved at `stem`, and the cell has the name of its file."""
    if value is None:
        return ""
    match column.kind:
        case "image":
            Image.fromarray(value).save(stem.with_suffix(".png"))
            return f"{stem.name}.png"
        case "audio":
            stem.with_suffix(".wav").write_bytes(audio.encode(value))
            return f"{stem.name}.wav"
        case "number":
            return str(dates.to_datetime(value)) if column.date else repr(value).removesuffix(".0")
        case "text" | "category":
            return defuse_formula(value)
    return msgspec.json.encode(value, enc_hook=np.ndarray.tolist).decode()
