"""Campaign items from arrays."""

import numpy as np

from hydra_node.datasets.items import Item, SchemaLike, numpy_dtype


def from_arrays(schema: SchemaLike, features: np.ndarray, labels: np.ndarray) -> tuple[Item, ...]:
    """Convert unscaled features `(n, ...)` and labels `(n,)` to items."""
    rows = features.astype(numpy_dtype(schema))
    return tuple(Item(row.tobytes(), int(label)) for row, label in zip(rows, labels, strict=True))
