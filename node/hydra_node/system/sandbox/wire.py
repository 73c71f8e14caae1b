"""The messages between a process and its sandbox: MessagePack, checked against the called function's annotations."""

import functools
import sys
import typing
from collections.abc import Callable
from typing import IO, Any, Self

import msgspec

from hydra_node.errors import HydraError, printable

_LENGTH_BYTES = 8
_JSON_EXTENSION = 0


class Request(msgspec.Struct):
    """A call of the `function` named "module:name", which may take `seconds`."""

    function: str
    arguments: dict[str, msgspec.Raw]
    seconds: float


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
    """Any other exception. It says nothing about the input, since the machine may have caused it."""

    name: str
    traceback: str


Reply = Returned | Raised | Crashed


@functools.cache
def annotations_of(function: Callable[..., object]) -> dict[str, Any]:
    """Return the types of a function's parameters, and that of its result under "return"."""
    return typing.get_type_hints(function)


def encode(value: object) -> msgspec.Raw:
    """Encode anything that msgspec supports."""
    try:
        return msgspec.Raw(msgspec.msgpack.encode(value))
    except OverflowError:
        # MessagePack's integers end at 64 bits, which a campaign's price in wei may exceed. JSON's do not.
        return encode(msgspec.msgpack.Ext(_JSON_EXTENSION, msgspec.json.encode(value)))


def decode(data: bytes | msgspec.Raw, kind: Any) -> Any:
    """Decode a value of the type `kind`. Raises msgspec.DecodeError."""
    try:
        extension = msgspec.msgpack.decode(data, type=msgspec.msgpack.Ext)
    except msgspec.ValidationError:
        return msgspec.msgpack.decode(data, type=kind)
    return msgspec.json.decode(extension.data, type=kind)


def send(pipe: IO[bytes], message: Request | Reply) -> None:
    """Write one message. Raises OSError if the other process has ended."""
    data = msgspec.msgpack.encode(message)
    pipe.write(len(data).to_bytes(_LENGTH_BYTES))
    pipe.write(data)
    pipe.flush()


def receive(pipe: IO[bytes], max_bytes: int = sys.maxsize) -> bytes:
    """Read one message. Raises EOFError if the other process has ended, or msgspec.DecodeError if it is too long."""
    length = int.from_bytes(pipe.read(_LENGTH_BYTES))
    if length > max_bytes:
        raise msgspec.DecodeError(f"a message of {length:,} bytes is too long")
    data = pipe.read(length)
    if not data or len(data) < length:
        raise EOFError
    return data
