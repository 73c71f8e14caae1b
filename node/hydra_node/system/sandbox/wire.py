"""The messages between a process and its sandbox: MessagePack, checked against the called function's annotations.

A message refers to each NumPy array by its index. The arrays follow it as raw bytes, so that they may have any size
and are copied by nothing but the pipe.
"""

import functools
import math
import sys
import typing
from collections.abc import Callable, Sequence
from io import BufferedReader
from typing import IO, Annotated, Any, Literal, NamedTuple, Self, cast

import msgspec
import numpy as np
from numpy.typing import NDArray

from hydra_node.errors import HydraError, printable

_LENGTH_BYTES = 8
_JSON_EXTENSION = 0

Arrays = list[NDArray[Any]]


class Request(msgspec.Struct):
    """A call of the `function` named "module:name", which may take `seconds` of wall-clock time, or any if None."""

    function: str
    arguments: dict[str, msgspec.Raw]
    seconds: float | None


class Returned(msgspec.Struct, tag=True):
    """The function's result."""

    value: msgspec.Raw


class Raised(msgspec.Struct, tag=True):
    """A HydraError. `classes` holds the module and name of its class, and then those of its bases."""

    classes: list[tuple[str, str]]
    what: str
    expected: str
    remedy: str

    @classmethod
    def of(cls, error: HydraError) -> Self:
        classes = [(kind.__module__, kind.__name__) for kind in type(error).__mro__]
        return cls(classes, printable(error.what), printable(error.expected), printable(error.remedy))

    def error(self) -> HydraError:
        """Return the error as the nearest class that is already imported. A reply never causes an import."""
        for module, name in self.classes:
            kind = vars(sys.modules[module]).get(name) if module in sys.modules else None
            if isinstance(kind, type) and issubclass(kind, HydraError) and kind.__init__ is HydraError.__init__:
                return kind(self.what, expected=self.expected, remedy=self.remedy)
        return HydraError(self.what, expected=self.expected, remedy=self.remedy)


class Crashed(msgspec.Struct, tag=True):
    """An exception other than a HydraError. It says nothing about the input, since the machine may have caused it."""

    name: str
    traceback: str


Outcome = Returned | Raised | Crashed


class CpuTime(NamedTuple):
    """The seconds that all threads of a process have computed: in `total`, and in `user` mode."""

    total: float = 0.0
    user: float = 0.0


class Query(msgspec.Struct, tag=True):
    """What a child asks of its parent during a call. The answer is bytes, or `Raised`."""

    body: bytes


class Reply(msgspec.Struct, tag=True):
    """The `outcome` of a call, and the child's `cpu_time` since it started."""

    outcome: Outcome
    cpu_time: CpuTime


class _ArrayType(NamedTuple):
    """Only plain numbers, since the bytes of an array of objects would be pointers."""

    dtype: Literal["<f4", "<i4", "<i8", "<u8", "|u1"]
    shape: Annotated[tuple[Annotated[int, msgspec.Meta(ge=0)], ...], msgspec.Meta(max_length=16)]


@functools.cache
def annotations_of(function: Callable[..., object]) -> dict[str, Any]:
    """Return the types of a function's parameters, and that of its result under "return"."""
    return typing.get_type_hints(function)


def encode(value: object, arrays: Arrays | None = None) -> msgspec.Raw:
    """Encode anything that msgspec supports. NumPy arrays in it are appended to `arrays`."""

    def refer_to(array: object) -> int:
        if arrays is None or not isinstance(array, np.ndarray):
            raise TypeError(f"cannot encode {type(array).__name__}")
        arrays.append(array)
        return len(arrays) - 1

    try:
        return msgspec.Raw(msgspec.msgpack.encode(value, enc_hook=refer_to))
    except OverflowError:
        # MessagePack's integers end at 64 bits, which a campaign's price in wei may exceed. JSON's do not.
        return encode(msgspec.msgpack.Ext(_JSON_EXTENSION, msgspec.json.encode(value, enc_hook=refer_to)))


def decode(data: bytes | msgspec.Raw, kind: Any, arrays: Sequence[NDArray[Any]] = ()) -> Any:
    """Decode a value of the type `kind`, which may refer to `arrays`. Raises msgspec.DecodeError."""

    def look_up(_kind: type, index: int) -> NDArray[Any]:
        if index not in range(len(arrays)):
            raise ValueError("there is no such array")
        return arrays[index]

    try:
        extension = msgspec.msgpack.decode(data, type=msgspec.msgpack.Ext)
    except msgspec.ValidationError:
        return msgspec.msgpack.decode(data, type=kind, dec_hook=look_up)
    return msgspec.json.decode(extension.data, type=kind, dec_hook=look_up)


def send(pipe: IO[bytes], message: Request | Reply | Query | Raised | bytes, arrays: Arrays) -> None:
    """Write one message and its arrays. Raises OSError if the other process has ended."""
    types = [(array.dtype.str, array.shape) for array in arrays]
    for frame in map(msgspec.msgpack.encode, (message, types)):
        pipe.write(len(frame).to_bytes(_LENGTH_BYTES))
        pipe.write(frame)
    for array in arrays:
        pipe.write(_bytes_of(array))
    pipe.flush()


def receive(pipe: IO[bytes], max_bytes: int = sys.maxsize, max_array_bytes: int = sys.maxsize) -> tuple[bytes, Arrays]:
    """Read one message and its arrays from a buffered pipe.

    Raises:
        EOFError: The other process has ended.
        msgspec.DecodeError: The message exceeds `max_bytes`, or the arrays together exceed `max_array_bytes`.
    """
    message = _read_frame(pipe, max_bytes)
    types = msgspec.msgpack.decode(_read_frame(pipe, max_bytes), type=list[_ArrayType])
    size = sum(np.dtype(dtype).itemsize * math.prod(shape) for dtype, shape in types)
    if size > max_array_bytes:
        raise msgspec.DecodeError(f"arrays of {size:,} bytes are too large")
    arrays = [np.empty(shape, dtype) for dtype, shape in types]
    for array in arrays:
        if cast(BufferedReader, pipe).readinto(_bytes_of(array)) < array.nbytes:
            raise EOFError
    return message, arrays


def _bytes_of(array: NDArray[Any]) -> memoryview:
    return array.ravel().view(np.uint8).data


def _read_frame(pipe: IO[bytes], max_bytes: int) -> bytes:
    length = int.from_bytes(pipe.read(_LENGTH_BYTES))
    if length > max_bytes:
        raise msgspec.DecodeError(f"a message of {length:,} bytes is too long")
    data = pipe.read(length)
    if not data or len(data) < length:
        raise EOFError
    return data
