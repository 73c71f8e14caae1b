"""The cells of examples and prompts, in the forms that a browser shows. Media are only encoded here, never decoded."""

import base64
import io
from collections.abc import Sequence
from typing import Any

from PIL import Image

from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Cells

Preview = dict[str, str]
"""A column's `name`, and one of `text`, `image` (a data URL) and `clip` (int16 samples in base64)."""


def preview_row(columns: Sequence[Column], cells: Cells, max_side: int) -> list[Preview]:
    """Return the cells that have a value, without the groups. Pictures shrink to `max_side` pixels."""
    shown = [column for column in columns if column.role != "unused" and cells[column.name] is not None]
    return [{"name": column.name} | _preview(column, cells[column.name], max_side) for column in shown]


def _preview(column: Column, value: Any, max_side: int) -> Preview:
    if column.kind == "audio":
        return {"clip": base64.b64encode(value.tobytes()).decode()}
    is_grid = column.kind == "array" and column.dtype == "uint8" and value.ndim > 1 and value.shape[2:] in ((), (3,))
    if column.kind != "image" and not is_grid:
        return {"text": _format(column, value)}
    image = Image.fromarray(value)
    image.thumbnail((max_side, max_side))
    file = io.BytesIO()
    image.save(file, "JPEG", quality=90)
    return {"image": f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}"}


def _format(column: Column, value: Any) -> str:
    match column.kind:
        case "number":
            return repr(value).removesuffix(".0")
        case "messages":
            return "\n".join(message["content"] for message in value)
    return str(value)
