"""The dag-cbor codec (ipld.io/specs/codecs), with `Cid` links and bounded decoding."""

from typing import Any, TypeAlias, Union, cast

import dag_cbor
import multiformats
from dag_cbor.encoding import CBOREncodingError

from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid

Node: TypeAlias = Union[bool, int, float, str, bytes, Cid, "list[Node]", "dict[str, Node]", None]

DEFAULT_MAX_VALUES = 2_000_000
MAX_DEPTH, MAX_KEY_BYTES = 32, 1024
_BYTES, _TEXT, _LIST, _MAP, _TAG = range(2, 7)  # CBOR major types (RFC 8949, section 3.1)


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
        return _from_library(dag_cbor.decode(bytes(data)))
    except InvalidCidError as error:
        raise MalformedNodeError(f"invalid link in dag-cbor: {error.what}", expected=error.expected) from error
    except (MalformedNodeError, MemoryError):  # the latter says nothing about the data
        raise
    # dag_cbor leaks low-level exceptions on malicious input, such as lengths that overflow a machine word
    # and empty CIDs.
    except Exception as error:
        reason = str(error).splitlines()[0] if str(error) else type(error).__name__
        raise MalformedNodeError(f"not canonical dag-cbor ({reason})") from error


def _check_bounds(data: bytes, max_values: int, allow_links: bool) -> None:
    """Scan the headers without building values. The library's errors copy invalid text once per level of nesting."""
    at, containers = 0, [[1, _LIST]]  # for each open container, its remaining values and its type
    while containers and at < len(data):
        kind, size = divmod(data[at], 32)
        width = 1 << size - 24 if 24 <= size < 28 else 0
        size, at = int.from_bytes(data[at + 1 : at + 1 + width]) if width else size, at + 1 + width
        parent = containers[-1]
        if parent[1] == _MAP and not parent[0] % 2 and size > MAX_KEY_BYTES:
            raise MalformedNodeError("dag-cbor holds a long key", expected=f"at most {MAX_KEY_BYTES} bytes")
        if kind == _TAG and not allow_links:
            raise InvalidCidError("the node contains a link", expected="none")
        parent[0] -= 1
        if (max_values := max_values - (parent[1] != _TAG)) < 0:
            raise MalformedNodeError("dag-cbor holds too many values")
        if kind == _TEXT:
            str(data[at : at + size], "utf-8")  # raises for invalid text
        if kind in {_BYTES, _TEXT}:
            at += size
        elif kind in {_LIST, _MAP, _TAG}:
            containers.append([1 if kind == _TAG else size * (1 + (kind == _MAP)), kind])
        if len(containers) > MAX_DEPTH + 1:
            raise MalformedNodeError("dag-cbor is nested too deeply", expected=f"at most {MAX_DEPTH} levels")
        while containers and not containers[-1][0]:
            containers.pop()
    if containers or at != len(data):
        raise MalformedNodeError("not canonical dag-cbor (it is truncated or has trailing bytes)")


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
