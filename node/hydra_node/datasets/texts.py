"""Labelled texts as arrays: a JSONL file, one `{"text": "...", "label": 3}` a line."""

import json
from collections.abc import Iterator
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from hydra_node.storage.errors import UnreadableFileError


def read_texts(
    path: Path, label_field: str, width: int | None, max_bytes: int
) -> tuple[NDArray[np.uint8], NDArray[np.int64]]:
    """Each text as its UTF-8 bytes, filled with zeros to `width` (by default the longest), and class numbers (n,).

    Raises UnreadableFileError, which names the line at fault.
    """
    texts, labels = [], []
    for text, label in _lines(path, label_field):
        texts.append(text)
        labels.append(label)
    longest = max(map(len, texts), default=0)
    width = width or longest
    if longest > width:
        line = next(number for number, text in enumerate(texts, 1) if len(text) > width)
        raise UnreadableFileError(f"{path}: text {line} has {len(texts[line - 1])} bytes", expected=f"at most {width}")
    if width * len(texts) > max_bytes:
        raise UnreadableFileError(
            f"{path} has {len(texts)} texts of up to {width} bytes", expected=f"{max_bytes} in all"
        )
    joined = b"".join(text.ljust(width, b"\0") for text in texts)
    return np.frombuffer(joined, np.uint8).reshape(len(texts), width), np.array(labels, dtype=np.int64)


def text_of(features: NDArray[np.uint8]) -> str:
    """The text that one row of `read_texts` stands for."""
    return features.tobytes().rstrip(b"\0").decode("utf-8", errors="replace")


def _lines(path: Path, label_field: str) -> Iterator[tuple[bytes, int]]:
    expected = f'such as {{"text": "...", "{label_field}": 3}}'
    with path.open("rb") as file:
        for number, line in enumerate(file, 1):
            if not line.strip():
                continue
            try:
                value = json.loads(line)
                text, label = value["text"].encode(), value[label_field]
            except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
                raise UnreadableFileError(f"{path}: line {number} is no labelled text", expected=expected) from error
            if type(label) is not int or not text or b"\0" in text:
                raise UnreadableFileError(f"{path}: line {number} has no whole label or no text", expected=expected)
            yield text, label
