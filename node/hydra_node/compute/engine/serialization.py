"""Read and write the safetensors format in memory.

Unlike the safetensors library, this code releases the GIL while it copies, and loads tensors without copying them.
"""

import itertools
import json
import math
from collections.abc import Mapping
from typing import Annotated, Any, NamedTuple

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
# Only exports write these. NumPy has no bfloat16, so its codes come as uint16.
_WRITTEN_NAMES = _NAMES | {"int8": "I8", "bfloat16": "BF16", "uint16": "BF16"}
_ALIGNMENT = 8
_MAX_HEADER_BYTES = 10**8  # as in the safetensors library
_METADATA = "__metadata__"

Tensors = dict[str, npt.NDArray[Any]]


class InvalidTensorsError(HydraError):
    """Bytes that should be a safetensors file are malformed, or have too large a header."""


class TensorHeader(NamedTuple):
    """What a safetensors header says of one tensor: its `dtype`, such as "float32", bytes per element, and shape."""

    dtype: str
    itemsize: int
    shape: tuple[int, ...]


class _Entry(msgspec.Struct):
    dtype: str
    shape: Annotated[tuple[int, ...], msgspec.Meta(max_length=64)]  # NumPy's limit
    data_offsets: tuple[int, int]


def save(tensors: Mapping[str, npt.NDArray[np.generic]], metadata: Mapping[str, str]) -> memoryview:
    """Serialize the tensors in safetensors format, copying each once."""
    return np.concatenate([np.frombuffer(part, np.uint8) for part in buffers(tensors, metadata)]).data


def buffers(tensors: Mapping[str, npt.NDArray[np.generic]], metadata: Mapping[str, str]) -> list[memoryview]:
    """Return a safetensors file with these tensors as a list of buffers to be written in order, without copying.

    The buffers share the tensors' memory, so the tensors must not change until the buffers have been written.
    """
    layouts = {name: TensorHeader(tensor.dtype.name, tensor.itemsize, tensor.shape) for name, tensor in tensors.items()}
    prefix, order = file_header(layouts, metadata)
    contents = (np.ascontiguousarray(tensors[name]).reshape(-1).view(np.uint8).data for name in order)
    return [memoryview(prefix), *contents]


def file_header(layouts: Mapping[str, TensorHeader], metadata: Mapping[str, str]) -> tuple[bytes, list[str]]:
    """Return the header of a safetensors file, and the tensors' names in the order in which their bytes must follow.

    With it, a caller can write a large file one tensor at a time.
    """
    header: dict[str, object] = {_METADATA: dict(metadata)}
    end = 0
    # Widest dtypes first, so that every tensor is aligned.
    order = sorted(layouts, key=lambda name: (-layouts[name].itemsize, name))
    for name in order:
        dtype, itemsize, shape = layouts[name]
        start, end = end, end + itemsize * math.prod(shape)
        header[name] = {"dtype": _WRITTEN_NAMES[dtype], "shape": shape, "data_offsets": (start, end)}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return len(text).to_bytes(_ALIGNMENT, "little") + text, order


def load(data: bytes | memoryview, max_header_bytes: int = _MAX_HEADER_BYTES) -> tuple[Tensors, dict[str, str]]:
    """Parse an untrusted safetensors file, and return its tensors and its metadata.

    The tensors are writable. They share the memory of `data` if that is writable and aligned, and are copies otherwise.

    Raises:
        InvalidTensorsError: The data is malformed, or its header exceeds `max_header_bytes`.
    """
    data = memoryview(data)
    start = _ALIGNMENT + int.from_bytes(data[:_ALIGNMENT], "little")
    if start > max_header_bytes:
        raise InvalidTensorsError(f"a safetensors header has {start:,} bytes", expected=f"at most {max_header_bytes:,}")
    try:
        header = msgspec.json.decode(data[_ALIGNMENT:start], type=dict[str, msgspec.Raw])
        metadata = msgspec.json.decode(header.pop(_METADATA, b"{}"), type=dict[str, str])
        entries = {name: msgspec.json.decode(raw, type=_Entry) for name, raw in header.items()}
        # Thousands of tensors that name the same bytes would each be copied, which multiplies the file's size in
        # memory.
        spans = sorted(entry.data_offsets for entry in entries.values())
        for (_, stop), (next_start, _) in itertools.pairwise(spans):
            if next_start < stop:
                raise ValueError(f"two tensors overlap at byte {next_start}")
        return {name: _tensor(data[start:], entry) for name, entry in entries.items()}, metadata
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError, KeyError, ValueError) as error:
        raise InvalidTensorsError(f"invalid safetensors data: {error}") from error


def _tensor(data: memoryview, entry: _Entry) -> npt.NDArray[Any]:
    dtype = _TYPES[entry.dtype]
    start, stop = entry.data_offsets
    if not 0 <= start <= stop <= len(data) or min(entry.shape, default=0) < 0:
        raise ValueError(f"invalid shape {entry.shape} or byte range [{start}, {stop}) in {len(data)} bytes")
    if math.prod(entry.shape) * dtype.itemsize != stop - start:
        raise ValueError(f"{stop - start} bytes do not match dtype {entry.dtype} and shape {entry.shape}")
    tensor = np.frombuffer(data[start:stop], dtype).reshape(entry.shape)
    return np.require(tensor, requirements=["ALIGNED", "WRITEABLE"])
