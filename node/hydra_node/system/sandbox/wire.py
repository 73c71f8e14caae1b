"""The messages between a process and its sandbox: MessagePack, checked against the called function's annotations.

A message refers to each NumPy array by its index. The arrays follow it as raw bytes, so that they may have any size
and are copied by nothing but the pipe.
"""

import functools
import math
import os
import sys
import threading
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
_asking = threading.Lock()

Arrays = list[NDArray[Any]]


class Request(msgspec.Struct):
    """The message that asks a sandbox to call a function.

    Attributes:
        function: The function's name, as "module:name".
        arguments: The encoded arguments, by parameter name.
        seconds: The wall-clock time that the call may take, or None for any.
    """

    function: str
    arguments: dict[str, msgspec.Raw]
    seconds: float | None


class Returned(msgspec.Struct, tag=True):
    """The outcome of a sandboxed call that has succeeded, with the function's encoded result."""

    value: msgspec.Raw


class Raised(msgspec.Struct, tag=True):
    """A HydraError in the form in which it passes between a sandbox and its parent.

    `classes` holds the module and name of the error's class, and then those of its bases.
    """

    classes: list[tuple[str, str]]
    what: str
    expected: str
    remedy: str

    @classmethod
    def of(cls, error: HydraError) -> Self:
        """Convert an error to a message for the other process, with control characters in its texts escaped."""
        classes = [(kind.__module__, kind.__name__) for kind in type(error).__mro__]
        return cls(classes, printable(error.what), printable(error.expected), printable(error.remedy))

    def error(self) -> HydraError:
        """Rebuild the HydraError that the other process raised, as the nearest of its classes that is already imported.

        Nothing is imported, because a compromised sandbox could name any module.
        """
        for module, name in self.classes:
            kind = vars(sys.modules[module]).get(name) if module in sys.modules else None
            if isinstance(kind, type) and issubclass(kind, HydraError) and kind.__init__ is HydraError.__init__:
                return kind(self.what, expected=self.expected, remedy=self.remedy)
        return HydraError(self.what, expected=self.expected, remedy=self.remedy)


class Crashed(msgspec.Struct, tag=True):
    """The outcome of a sandboxed call that raised something other than a HydraError: its name and traceback.

    It says nothing about the input, since the machine may have caused it.
    """

    name: str
    traceback: str


Outcome = Returned | Raised | Crashed


class CpuTime(NamedTuple):
    """The seconds that all threads of a process have computed: in `total`, and in `user` mode."""

    total: float = 0.0
    user: float = 0.0


class Query(msgspec.Struct, tag=True):
    """A request that a sandbox sends to its parent during a call, such as for a block of data.

    The parent answers with bytes, or with `Raised`.
    """

    body: bytes


class Reply(msgspec.Struct, tag=True):
    """A sandbox's answer to a call: the call's `outcome`, and the `cpu_time` that the process has used so far."""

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
    """Encode an argument or a result of a sandboxed call as MessagePack.

    Each NumPy array in `value` is appended to `arrays`, to be sent separately, and is encoded as its index there.
    """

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
    """Decode and validate an argument or a result of a sandboxed call as the type `kind`. Raises msgspec.DecodeError.

    `arrays` are the NumPy arrays that came with the message, to which the value refers by index.
    """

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
    """Write one message and its NumPy arrays to the pipe between a sandbox and its parent.

    Raises OSError if the other process has ended.
    """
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
    # Checked before anything is allocated, because a compromised sandbox can announce arrays of any size.
    if size > max_array_bytes:
        raise msgspec.DecodeError(f"arrays of {size:,} bytes are too large")
    arrays = [np.empty(shape, dtype) for dtype, shape in types]
    for array in arrays:
        if cast(BufferedReader, pipe).readinto(_bytes_of(array)) < array.nbytes:
            raise EOFError
    return message, arrays


@functools.cache
def pipe_to_parent() -> IO[bytes]:
    """Return the stream on which this sandboxed process writes its messages to its parent.

    The first call takes the stream from standard output, which then goes to standard error, so that nothing that a
    library prints can corrupt a message.
    """
    taken = os.fdopen(os.dup(sys.stdout.fileno()), "wb")
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    return taken


def ask_parent(query: bytes) -> bytes:
    """Send a query from inside a sandbox to the parent process, and return the answer of its `SandboxGrant.serve`.

    A HydraError of `serve` is raised here. This works only while the parent is waiting for a call to return.
    """
    with _asking:
        send(pipe_to_parent(), Query(query), [])
        message, _ = receive(sys.stdin.buffer)
    answer: bytes | Raised = decode(message, bytes | Raised)
    if isinstance(answer, Raised):
        raise answer.error()
    return answer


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
