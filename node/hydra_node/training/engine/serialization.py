"""safetensors in memory, written and read while other threads go on: the library itself lets none of them run.

It also copies what it reads, which for a state of gigabytes takes longer than to fetch it.
"""

import itertools
import json
import math
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec
import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError

_NAMES = {
    "float64": "F64",
    "float32": "F32",
    "float16": "F16",
    "int64": "I64",
    "int32": "I32",
    "uint8": "U8",
    "bool": "BOOL",
}
_TYPES = {short: np.dtype(name) for name, short in _NAMES.items()}
_ALIGNMENT = 8
_METADATA = "__metadata__"

Tensors = dict[str, npt.NDArray[Any]]


class InvalidTensorsError(HydraError):
    """Bytes that are no tensors."""


class _Entry(msgspec.Struct):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


_header = msgspec.json.Decoder(dict[str, msgspec.Raw])
_entry = msgspec.json.Decoder(_Entry)
_metadata = msgspec.json.Decoder(dict[str, str])


def save(tensors: Mapping[str, npt.NDArray[np.generic]], metadata: Mapping[str, str]) -> memoryview:
    """One copy of all tensors, as `safetensors` reads it."""
    header: dict[str, object] = {_METADATA: dict(metadata)}
    end = 0
    # the widest numbers first, so that all are aligned
    order = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))
    for name in order:
        tensor = tensors[name]
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": _NAMES[tensor.dtype.name], "shape": tensor.shape, "data_offsets": (start, end)}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    data = np.empty(_ALIGNMENT + len(text) + end, np.uint8)
    data[:_ALIGNMENT] = np.frombuffer(len(text).to_bytes(_ALIGNMENT, "little"), np.uint8)
    data[_ALIGNMENT : _ALIGNMENT + len(text)] = np.frombuffer(text, np.uint8)
    at = _ALIGNMENT + len(text)
    for name in order:
        flat = np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8)
        data[at : at + len(flat)] = flat
        at += len(flat)
    return data.data


def load(data: bytes | memoryview) -> tuple[Tensors, dict[str, str]]:
    """The tensors, which can be changed, and the metadata of what `save` wrote; raises InvalidTensorsError.

    The tensors lie in `data` itself if that can be changed, and is aligned.
    """
    data = memoryview(data)
    start = _ALIGNMENT + int.from_bytes(data[:_ALIGNMENT], "little")
    try:
        header = _header.decode(data[_ALIGNMENT:start])
        metadata = _metadata.decode(header.pop(_METADATA, b"{}"))
        entries = {name: _entry.decode(raw) for name, raw in header.items()}
        _check_apart(entry.data_offsets for entry in entries.values())
        return {name: _tensor(data[start:], entry) for name, entry in entries.items()}, metadata
    except (msgspec.DecodeError, UnicodeDecodeError, KeyError, ValueError) as error:
        raise InvalidTensorsError(f"the tensors cannot be read: {error}") from error


def _check_apart(spans: Iterable[tuple[int, int]]) -> None:
    """No two tensors share memory: to change one would change the other."""
    for (_, stop), (start, _) in itertools.pairwise(sorted(spans)):
        if start < stop:
            raise ValueError(f"two tensors lie over byte {start}")


def _tensor(data: memoryview, entry: _Entry) -> npt.NDArray[Any]:
    kind, (start, stop) = _TYPES[entry.dtype], entry.data_offsets
    if not 0 <= start <= stop <= len(data) or min(entry.shape, default=0) < 0:
        raise ValueError(f"bytes {start} to {stop} of {len(data)}, in the shape {entry.shape}")
    if math.prod(entry.shape) * kind.itemsize != stop - start:
        raise ValueError(f"{stop - start} bytes for {entry.dtype} in the shape {entry.shape}")
    return np.require(np.frombuffer(data[start:stop], kind).reshape(entry.shape), requirements=["ALIGNED", "WRITEABLE"])
