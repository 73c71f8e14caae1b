"""Hash rows so that equal rows of different datasets get equal keys.

A campaign shrinks images, and each dataset numbers its classes in its own way, so the stored bytes may differ.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import Column, Row

_KEY_BYTES = 12


def row_key(columns: Sequence[Column], row: Row) -> bytes:
    """Return a 12-byte digest of a row's values in `columns`, by which duplicates are found across datasets.

    A category counts by its name, and an image by its pixels after it is shrunk to its column's shape.
    """
    cells = [_canonical(column, row[column.name]) for column in columns]
    return hashlib.blake2b(msgspec.msgpack.encode(cells, order="sorted"), digest_size=_KEY_BYTES).digest()


def _canonical(column: Column, value: Any) -> object:
    if value is None:
        return value
    match column.kind:
        case "audio":
            value = audio.to_bytes(value)
        case "category":
            return column.names[value]
        case "number":
            value += 0.0
        case "array" | "tokens":
            return (np.asarray(value, np.float32) + np.float32(0)).tobytes()  # adding zero turns -0.0 into 0.0
        case "image" if column.shape:
            return images.shrink(images.decode(value), column.shape).tobytes()
    return value
