"""Recognize a row in another source, although a campaign shrinks images and renumbers classes."""

import hashlib
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np

from hydra_node.datasets import audio, images
from hydra_node.datasets.columns import Column, Row

_KEY_BYTES = 12


def row_key(columns: Sequence[Column], row: Row) -> bytes:
    """Return a digest of a row's values in `columns`. An image counts by its pixels as a campaign keeps them."""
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
