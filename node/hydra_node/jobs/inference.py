"""Inference with an exported built-in or plug-in classifier."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import torch

from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.datasets.readers.values import converter
from hydra_node.training.engine.evaluate import exported_task


def classify(folder: str | Path, rows: Sequence[Mapping[str, Any]]) -> list[str]:
    """Predict class names, encoding the inputs as in training.

    Args:
        folder: Folder written by `hydra-node job export`.
        rows: At least one row with a value for each input column, as in the source data. None is a missing value, and
            an image is the bytes of its file.

    Returns:
        The most likely class of each row.

    Raises:
        InvalidDataError: A column is absent or a value does not fit it.
    """
    columns = msgspec.json.decode(Path(folder, "columns.json").read_bytes(), type=list[Column])
    inputs, task = with_role(columns, "input"), exported_task(folder)
    converted: list[dict[str, Any]] = [{} for _ in rows]
    for column in inputs:
        convert = converter(column)
        for index, row in enumerate(rows):
            try:
                converted[index][column.name] = convert(row[column.name])
            except (KeyError, ValueError, TypeError) as error:
                reason = "absent" if isinstance(error, KeyError) else error
                raise InvalidDataError(f"row {index + 1}, column {column.name!r}: {reason}") from error
    with torch.no_grad():
        logits = task.build().eval()(torch.from_numpy(task.collate(inputs, converted).features))
    names = with_role(columns, "label")[0].names
    return [names[index] for index in logits[:, : len(names)].argmax(dim=1)]
