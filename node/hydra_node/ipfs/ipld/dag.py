"""The dag-cbor codec (ipld.io/specs/codecs/dag-cbor), with `Cid` links and bounded decoding.

Every item starts with a header: a major type, and a number that is the item's value, size or count (RFC 8949). A value
has exactly one valid encoding, and the decoder refuses all others, so equal nodes have equal CIDs.

Other parties choose the bytes, so decoding reads each byte once and stops at the first fault. It is written in Python
on purpose: a thread that runs Python lets the event loop take turns, which a long call into C does not.
"""

import math
import struct

from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid

type Node = bool | int | float | str | bytes | Cid | "list[Node]" | "dict[str, Node]" | None
"""A value that dag-cbor can encode: what JSON can, and also bytes and links to other blocks."""

MAX_VALUES = 1_000_000
"""The most values, such as numbers and strings, that are decoded from one dag-cbor block.

It leaves room for a dataset's description of the largest submission, which has two values for each accepted item.
"""
MAX_CONTAINERS = 150_000
"""The most lists and maps in a node. Python's garbage collector stops all threads while it visits them."""
MAX_DEPTH = 32
# An empty list is one byte, but is slow to build. The smallest list that Hydra repeats takes six bytes.
_BYTES_PER_CONTAINER = 6
_SPARE_CONTAINERS = 1024
_UNSIGNED, _NEGATIVE, _BYTES, _TEXT, _LIST, _MAP, _TAG, _SIMPLE = range(8)  # the major types
_LINK_TAG = 42
_LINK_PREFIXES = (b"\x58\x25\0", b"\x58\x23\0")  # the header of a byte string with a CIDv1 or CIDv0, and a zero
_WORDS = {False: 0xF4, True: 0xF5, None: 0xF6}
_CONSTANTS: dict[int, Node] = {header: word for word, header in _WORDS.items()}
"""The values that consist of their header alone, by that header."""
_CONSTANTS |= {32 * _BYTES: b"", 32 * _TEXT: ""}
_CONSTANTS |= {32 * _UNSIGNED + number: number for number in range(24)}
_CONSTANTS |= {32 * _NEGATIVE + number: -1 - number for number in range(24)}
_FLOAT_HEADER = 0xFB
_FLOAT = struct.Struct(">d")
_LONG_NUMBERS = {24: (1, 24), 25: (2, 2**8), 26: (4, 2**16), 27: (8, 2**32)}
"""For each header that is followed by its number: the width of that number in bytes, and its least valid value."""


def encode(node: Node) -> bytes:  # noqa: PLR0911  one for each type
    """Encode canonical dag-cbor. Raises MalformedNodeError for NaN and unsupported types."""
    match node:
        case None | bool():
            return bytes([_WORDS[node]])
        case int() if -(2**64) <= node < 2**64:
            return _header(_UNSIGNED, node) if node >= 0 else _header(_NEGATIVE, -1 - node)
        case float() if math.isfinite(node):
            return bytes([_FLOAT_HEADER]) + _FLOAT.pack(node)
        case bytes():
            return _header(_BYTES, len(node)) + node
        case str():
            text = node.encode()
            return _header(_TEXT, len(text)) + text
        case Cid():
            return _header(_TAG, _LINK_TAG) + encode(b"\0" + bytes(node))
        case list() | tuple():
            return b"".join([_header(_LIST, len(node)), *map(encode, node)])
        case dict() if all(isinstance(key, str) for key in node):
            # A key's encoding starts with its length, so this puts shorter keys first, as the format demands.
            entries = sorted((encode(key), encode(value)) for key, value in node.items())
            return b"".join([_header(_MAP, len(node)), *(part for entry in entries for part in entry)])
    raise MalformedNodeError(f"{node!r:.80} cannot be written as dag-cbor")


def _header(kind: int, number: int) -> bytes:
    for code, (width, least) in reversed(_LONG_NUMBERS.items()):
        if number >= least:
            return bytes([32 * kind + code]) + number.to_bytes(width)
    return bytes([32 * kind + number])


def decode(data: bytes, max_values: int = MAX_VALUES) -> Node:
    """Decode canonical dag-cbor. A large node takes half a second, so do not call this in an event loop.

    Raises:
        MalformedNodeError: The data is not canonical dag-cbor, links to an unsupported CID, is nested too deeply, or
            has more than `max_values` values or too many lists and maps.
    """
    return _Reader(data, max_values).read_node()


def decode_with_links(data: bytes) -> tuple[Node, list[Cid]]:
    """Decode canonical dag-cbor, and return its value and the CIDs that it links to. Raises MalformedNodeError."""
    reader = _Reader(data, MAX_VALUES)
    return reader.read_node(), reader.links


class _Reader:
    """The state of one decoding: what it may still create, and the `links` that it has found."""

    def __init__(self, data: bytes, max_values: int) -> None:
        self.links: list[Cid] = []
        self._data = bytes(data)
        self._values_left = max_values
        self._containers_left = min(_SPARE_CONTAINERS + len(data) // _BYTES_PER_CONTAINER, MAX_CONTAINERS)

    def read_node(self) -> Node:
        try:
            (node,), end = self._read_values(position=0, count=1, depth=0)
        except InvalidCidError as error:
            raise MalformedNodeError(f"invalid link in dag-cbor: {error.what}", expected=error.expected) from error
        except (IndexError, KeyError, UnicodeDecodeError, struct.error) as error:
            raise MalformedNodeError("not canonical dag-cbor (it has an invalid or truncated value)") from error
        if end != len(self._data):
            raise MalformedNodeError("not canonical dag-cbor (it is truncated or has trailing bytes)")
        return node

    def _read_values(self, position: int, count: int, depth: int) -> tuple[list[Node], int]:  # noqa: C901, PLR0912
        """Return the `count` values of a container that start at `position`, and the position after them."""
        # A container is charged for the values that it declares, before any of them is read.
        self._values_left -= count
        self._containers_left -= 1
        if self._values_left < 0 or self._containers_left < 0:
            raise MalformedNodeError("dag-cbor holds too many values")
        if depth > MAX_DEPTH:
            raise MalformedNodeError("dag-cbor is nested too deeply", expected=f"at most {MAX_DEPTH} levels")

        # A value may be a single byte, so the common ones are read in this loop: a call would triple their cost.
        data = self._data
        values: list[Node] = []
        value: Node
        for _ in range(count):
            header = data[position]
            position += 1
            if header in _CONSTANTS:
                values.append(_CONSTANTS[header])
                continue
            kind = header // 32
            number = header % 32
            if number >= 24:
                width, least = _LONG_NUMBERS[number]
                number = data[position] if width == 1 else int.from_bytes(data[position : position + width])
                position += width
                if number < least and header != _FLOAT_HEADER:
                    raise MalformedNodeError("not canonical dag-cbor (a number is padded)")
            if kind <= _NEGATIVE:
                value = number if kind == _UNSIGNED else -1 - number
            elif kind <= _TEXT:
                content = data[position : position + number]
                value = content if kind == _BYTES else content.decode()
                position += number
            elif kind == _LIST:
                value, position = self._read_values(position, number, depth + 1)
            elif kind == _MAP:
                self._containers_left -= 1  # a map costs twice as much as a list
                keys_and_values, position = self._read_values(position, 2 * number, depth + 1)
                value = _to_map(keys_and_values)
            elif kind == _TAG and number == _LINK_TAG:
                value, position = self._read_link(position)
            elif header == _FLOAT_HEADER and math.isfinite(real := _FLOAT.unpack_from(data, position - _FLOAT.size)[0]):
                value = real
            else:
                raise MalformedNodeError("dag-cbor holds an unknown tag, or a number that is short or not finite")
            values.append(value)
        return values, position

    def _read_link(self, position: int) -> tuple[Cid, int]:
        start = position + len(_LINK_PREFIXES[0])
        if self._data[position:start] not in _LINK_PREFIXES:
            raise InvalidCidError("it is no supported CID", expected="raw, dag-pb or dag-cbor with sha2-256")
        end = start - 1 + self._data[position + 1]
        self.links.append(Cid.from_bytes(self._data[start:end]))
        return self.links[-1], end


def _to_map(keys_and_values: list[Node]) -> dict[str, Node]:
    entries = {}
    previous = (-1, "")
    for place in range(0, len(keys_and_values), 2):
        key = keys_and_values[place]
        # Texts of equal size in UTF-8 compare as their bytes do.
        if not isinstance(key, str) or (rank := (len(key.encode()), key)) <= previous:
            raise MalformedNodeError("not canonical dag-cbor (the keys of a map are not texts in ascending order)")
        entries[key] = keys_and_values[place + 1]
        previous = rank
    return entries
