"""Decode Thrift's compact protocol, in which Parquet writes its footer, without a schema.

The protocol is described at https://github.com/apache/thrift/blob/master/doc/specs/thrift-compact-protocol.md.
"""

from enum import IntEnum
from typing import IO, Any

_LONG_LIST = 15  # in place of a list's length, which then follows


class _Type(IntEnum):
    TRUE = 1
    FALSE = 2
    BYTE = 3
    I16 = 4
    I32 = 5
    I64 = 6
    DOUBLE = 7
    BINARY = 8
    LIST = 9
    STRUCT = 12


def read_struct(source: IO[bytes]) -> dict[int, Any]:
    """Read a struct, and return its fields by their numbers. Floats stay bytes. Raises ValueError."""
    fields: dict[int, Any] = {}
    number = 0
    while header := _byte(source):
        step, kind = divmod(header, 16)
        number = number + step if step else _signed(source)
        fields[number] = kind == _Type.TRUE if kind in (_Type.TRUE, _Type.FALSE) else _value(source, kind)
    return fields


def _value(source: IO[bytes], kind: int) -> Any:
    match kind:
        case _Type.I16 | _Type.I32 | _Type.I64:
            return _signed(source)
        case _Type.STRUCT:
            return read_struct(source)
        case _Type.BINARY:
            return source.read(_unsigned(source))
        case _Type.LIST:
            length, element = divmod(_byte(source), 16)
            return [_value(source, element) for _ in range(_unsigned(source) if length == _LONG_LIST else length)]
        case _Type.TRUE | _Type.FALSE | _Type.BYTE:  # within a list, a boolean has a byte of its own
            return _byte(source)
        case _Type.DOUBLE:
            return bytes(_byte(source) for _ in range(8))
    raise ValueError(f"its footer has a value of the unknown type {kind}")


def _signed(source: IO[bytes]) -> int:
    zigzag = _unsigned(source)
    return (zigzag >> 1) ^ -(zigzag & 1)


def _unsigned(source: IO[bytes]) -> int:
    value = 0
    for shift in range(0, 64, 7):
        byte = _byte(source)
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value
    raise ValueError("its footer has a number of more than 64 bits")


def _byte(source: IO[bytes]) -> int:
    if byte := source.read(1):
        return byte[0]
    raise ValueError("its footer is cut off")
