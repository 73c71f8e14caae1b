"""Small campaigns of arrays or texts with numbered classes, and their items."""

from typing import Any

import numpy as np

from hydra_node.datasets import items
from hydra_node.datasets.columns import Column
from hydra_node.datasets.items import Item
from hydra_node.protocol.campaigns.row_view import RowView


def labeled_view(column: Column, classes: int) -> RowView:
    """Return the view of one input with a label `y`, or without a label if there is only one class."""
    label = Column("y", "category", "label", names=tuple(map(str, range(classes))))
    return RowView((column, label) if classes > 1 else (column,))


def array_view(shape: tuple[int, ...], classes: int, dtype: str = "uint8", scale: float = 1.0) -> RowView:
    return labeled_view(Column("X", "array", shape=shape, dtype=dtype, scale=float(scale)), classes)


def text_view(limit: int, classes: int = 1) -> RowView:
    return labeled_view(Column("text", "text", shape=(limit,)), classes)


def make_item(view: RowView, content: Any, label: int = 0) -> Item:
    """Return the item of a campaign with one input. An array is converted to its column's type and shape."""
    (column,) = view.content_columns
    if column.kind == "array":
        content = np.asarray(content).astype(column.dtype).reshape(column.shape)
    labels = {view.class_column.name: view.class_names[label]} if view.class_column else {}
    return items.encode(view.columns, {column.name: content, **labels})


def raw_item(cell: bytes, label: object) -> Item:
    """Return the item of a `labeled_view` with any bytes as its input and any class, which may be malformed."""
    return items.join([cell, str(label).encode()])


def from_arrays(view: RowView, features: np.ndarray, labels: np.ndarray) -> tuple[Item, ...]:
    """Convert unscaled features `(n, ...)` and labels `(n,)` to items."""
    return tuple(make_item(view, row, int(label)) for row, label in zip(features, labels, strict=True))
