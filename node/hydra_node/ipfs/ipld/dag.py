"""The dag-cbor codec (ipld.io/specs/codecs), with `Cid` links and bounded decoding."""

import re
from dataclasses import dataclass
from typing import Any, TypeAlias, Union, cast

import dag_cbor
import multiformats
from dag_cbor.encoding import CBOREncodingError

from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid

Node: TypeAlias = Union[bool, int, float, str, bytes, Cid, "list[Node]", "dict[str, Node]", None]

DEFAULT_MAX_VALUES = 2_000_000
MAX_DEPTH = 32
MAX_KEY_BYTES = 1024
_BYTES, _TEXT, _LIST, _MAP, _TAG = range(2, 7)  # CBOR major types (RFC 8949, section 3.1)
_LINK = re.compile(rb"\xd8\x2a\x58\x25\x00(?P<cid>\x01.{35})", re.DOTALL)
_TAG_NODE = re.compile(
    rb"\xa2\x63tag(?P<header>[\x60-\x77]|\x78.)(?P<name>.{0,255})\x64file" + _LINK.pattern, re.DOTALL
)
_LINK_LIST = re.compile(rb"(?P<header>[\x81-\x97]|\x98.)(?P<links>(?:" + _LINK.pattern + rb"){1,255})", re.DOTALL)


def encode(node: Node) -> bytes:
    """Encode canonical dag-cbor. Raises MalformedNodeError for NaN and unsupported types."""
    try:
        return dag_cbor.encode(cast(Any, _to_library(node)))
    except (CBOREncodingError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise MalformedNodeError(f"value cannot be written as dag-cbor ({error})") from error


def decode(data: bytes, max_values: int = DEFAULT_MAX_VALUES, *, allow_links: bool = True) -> Node:
    """Decode canonical dag-cbor with at most `max_values` values. Raises MalformedNodeError.

    Pass `allow_links=False` for formats without links, which are far slower to decode than other values.
    """
    try:
        _check_bounds(data, max_values, allow_links)
        return _decode_pins(bytes(data)) or _from_library(dag_cbor.decode(bytes(data)))
    except InvalidCidError as error:
        raise MalformedNodeError(f"invalid link in dag-cbor: {error.what}", expected=error.expected) from error
    except (MalformedNodeError, MemoryError):  # the latter says nothing about the data
        raise
    # dag_cbor leaks low-level exceptions on malicious input, such as lengths that overflow a machine word
    # and empty CIDs.
    except Exception as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise MalformedNodeError(f"not canonical dag-cbor ({reason})") from error


def _decode_pins(data: bytes) -> Node:
    """Return the node of a named pin or a list of links, or None for any other data.

    A node reads all of its pins when it starts, and the library takes a millisecond for each link.
    """
    if (found := _TAG_NODE.fullmatch(data)) and found["header"] == _header(_TEXT, len(found["name"])):
        return {"tag": found["name"].decode(), "file": Cid.from_bytes(found["cid"])}
    if found := _LINK_LIST.fullmatch(data):
        cids = _LINK.findall(found["links"])
        if found["header"] == _header(_LIST, len(cids)):
            return [Cid.from_bytes(cid) for cid in cids]
    return None


def _header(kind: int, size: int) -> bytes:
    """Return the canonical header of an item whose size is below 256."""
    return bytes([32 * kind + size]) if size < 24 else bytes([32 * kind + 24, size])


@dataclass(slots=True)
class _Container:
    """An open list, map or tag, and the number of keys and values that it still lacks."""

    kind: int
    left: int


def _check_bounds(data: bytes, max_values: int, allow_links: bool) -> None:
    """Scan the headers without building values. The library's errors copy invalid text once per level of nesting."""
    position = 0
    containers = [_Container(_LIST, 1)]
    while containers and position < len(data):
        kind, size, position = _scan_item(data, position)
        parent = containers[-1]
        is_key = parent.kind == _MAP and parent.left % 2 == 0
        if is_key and size > MAX_KEY_BYTES:
            raise MalformedNodeError("dag-cbor holds a long key", expected=f"at most {MAX_KEY_BYTES} bytes")
        if kind == _TAG and not allow_links:
            raise InvalidCidError("the node contains a link", expected="none")
        parent.left -= 1
        if parent.kind != _TAG:  # a link and its content count as one value
            max_values -= 1
        if max_values < 0:
            raise MalformedNodeError("dag-cbor holds too many values")
        if kind in (_LIST, _MAP, _TAG):
            children = {_LIST: size, _MAP: 2 * size, _TAG: 1}[kind]
            containers.append(_Container(kind, children))
        if len(containers) > MAX_DEPTH + 1:
            raise MalformedNodeError("dag-cbor is nested too deeply", expected=f"at most {MAX_DEPTH} levels")
        while containers and not containers[-1].left:
            containers.pop()
    if containers or position != len(data):
        raise MalformedNodeError("not canonical dag-cbor (it is truncated or has trailing bytes)")


def _scan_item(data: bytes, position: int) -> tuple[int, int, int]:
    """Return the major type and size of the CBOR item at `position`, and the position of the next header."""
    kind, size = divmod(data[position], 32)
    position += 1
    if 24 <= size < 28:  # the size follows in 1, 2, 4 or 8 bytes
        width = 2 ** (size - 24)
        size = int.from_bytes(data[position : position + width])
        position += width
    if kind == _TEXT:
        str(data[position : position + size], "utf-8")  # raises for invalid text
    if kind in (_BYTES, _TEXT):
        position += size
    return kind, size, position


def links(node: Node) -> list[Cid]:
    """Return the CIDs in a node, in order of appearance."""
    found: list[Cid] = []
    pending: list[Node] = [node]
    while pending:
        value = pending.pop()
        if isinstance(value, Cid):
            found.append(value)
        elif isinstance(value, dict):
            pending.extend(reversed(list(value.values())))
        elif isinstance(value, list):
            pending.extend(reversed(value))
    return found


def _to_library(node: Node) -> object:
    if isinstance(node, Cid):
        return multiformats.CID.decode(bytes(node))
    if isinstance(node, list | tuple):
        return [_to_library(item) for item in node]
    if isinstance(node, dict):
        return {key: _to_library(value) for key, value in node.items()}
    return node


def _from_library(value: object) -> Node:
    if isinstance(value, multiformats.CID):
        return Cid.from_bytes(bytes(value))
    if isinstance(value, list):
        return [_from_library(item) for item in value]
    if isinstance(value, dict):
        return {key: _from_library(item) for key, item in value.items()}
    return cast(Node, value)
