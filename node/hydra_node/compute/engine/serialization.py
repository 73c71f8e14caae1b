"""In-memory safetensors serialization. Unlike the library, it releases the GIL and loads without copying."""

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
    """The data is not valid safetensors."""


class _Entry(msgspec.Struct):
    dtype: str
    shape: tuple[int, ...]
    data_offsets: tuple[int, int]


def save(tensors: Mapping[str, npt.NDArray[np.generic]], metadata: Mapping[str, str]) -> memoryview:
    """Serialize the tensors in safetensors format, copying each once."""
    return np.concatenate([np.frombuffer(part, np.uint8) for part in buffers(tensors, metadata)]).data


def buffers(tensors: Mapping[str, npt.NDArray[np.generic]], metadata: Mapping[str, str]) -> list[memoryview]:
    """Return the consecutive parts of a safetensors file, which alias the tensors."""
    header: dict[str, object] = {_METADATA: dict(metadata)}
    end = 0
    # Widest dtypes first, so that every tensor is aligned.
    order = sorted(tensors, key=lambda name: (-tensors[name].itemsize, name))
    for name in order:
        tensor = tensors[name]
        start, end = end, end + tensor.nbytes
        header[name] = {"dtype": _NAMES[tensor.dtype.name], "shape": tensor.shape, "data_offsets": (start, end)}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    prefix = memoryview(len(text).to_bytes(_ALIGNMENT, "little") + text)
    return [prefix, *(np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8).data for name in order)]


def load(data: bytes | memoryview) -> tuple[Tensors, dict[str, str]]:
    """Return writable tensors and the metadata. The tensors alias `data` if it is writable and aligned."""
    data = memoryview(data)
    start = _ALIGNMENT + int.from_bytes(data[:_ALIGNMENT], "little")
    try:
        header = msgspec.json.decode(data[_ALIGNMENT:start], type=dict[str, msgspec.Raw])
        metadata = msgspec.json.decode(header.pop(_METADATA, b"{}"), type=dict[str, str])
        entries = {name: msgspec.json.decode(raw, type=_Entry) for name, raw in header.items()}
        _check_disjoint(entry.data_offsets for entry in entries.values())
        return {name: _tensor(data[start:], entry) for name, entry in entries.items()}, metadata
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError, KeyError, ValueError) as error:
        raise InvalidTensorsError(f"invalid safetensors data: {error}") from error


def _check_disjoint(spans: Iterable[tuple[int, int]]) -> None:
    for (_, stop), (start, _) in itertools.pairwise(sorted(spans)):
        if start < stop:
            raise ValueError(f"two tensors overlap at byte {start}")


def _tensor(data: memoryview, entry: _Entry) -> npt.NDArray[Any]:
    dtype = _TYPES[entry.dtype]
    start, stop = entry.data_offsets
    if not 0 <= start <= stop <= len(data) or min(entry.shape, default=0) < 0:
        raise ValueError(f"invalid shape {entry.shape} or byte range [{start}, {stop}) in {len(data)} bytes")
    if math.prod(entry.shape) * dtype.itemsize != stop - start:
        raise ValueError(f"{stop - start} bytes do not match dtype {entry.dtype} and shape {entry.shape}")
    tensor = np.frombuffer(data[start:stop], dtype).reshape(entry.shape)
    return np.require(tensor, requirements=["ALIGNED", "WRITEABLE"])
