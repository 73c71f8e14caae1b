"""The dag-pb codec used by UnixFS (ipld.io/specs/codecs/dag-pb).

Canonical dag-pb puts `Links` (field 2) before `Data` (field 1), unlike standard protobuf serializers. Concatenated
protobuf messages parse as their union, so the two fields are serialized separately and joined.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, cast

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld.cid import Cid

MAX_LINKS = 8192
"""More than fit in the largest unsharded directory. Bounds the time that one block takes to decode."""

_Field = descriptor_pb2.FieldDescriptorProto


@dataclass(frozen=True, slots=True)
class Link:
    """A link to a child, with its name (directories only) and the cumulative size of its DAG in bytes."""

    cid: Cid
    name: str
    total_size: int


@dataclass(frozen=True, slots=True)
class PbNode:
    """A dag-pb node: ordered links and opaque data, which holds the UnixFS message."""

    links: tuple[Link, ...]
    data: bytes | None


def message_class(package: str, schema: dict[str, dict[str, tuple[int, int, int, str]]], name: str) -> Any:
    """Build a proto2 class without protoc from a schema {message: {field: (number, type, label, type name)}}."""
    file = descriptor_pb2.FileDescriptorProto(name=f"{package}.proto", package=package, syntax="proto2")
    for message_name, fields in schema.items():
        message = file.message_type.add(name=message_name)
        for field_name, (number, kind, label, type_name) in fields.items():
            field = message.field.add(name=field_name, number=number)
            field.type = cast(Any, kind)
            field.label = cast(Any, label)
            if type_name:
                field.type_name = f".{package}.{type_name}"
    pool = descriptor_pool.DescriptorPool()
    pool.Add(file)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName(f"{package}.{name}"))


_OPTIONAL, _REPEATED = _Field.LABEL_OPTIONAL, _Field.LABEL_REPEATED
_PBNode = message_class(
    "hydra.dagpb",
    {
        "PBLink": {
            "Hash": (1, _Field.TYPE_BYTES, _OPTIONAL, ""),
            "Name": (2, _Field.TYPE_BYTES, _OPTIONAL, ""),
            "Tsize": (3, _Field.TYPE_UINT64, _OPTIONAL, ""),
        },
        "PBNode": {
            "Data": (1, _Field.TYPE_BYTES, _OPTIONAL, ""),
            "Links": (2, _Field.TYPE_MESSAGE, _REPEATED, "PBLink"),
        },
    },
    "PBNode",
)


def encode(links: Sequence[Link], data: bytes | None) -> bytes:
    head = _PBNode()
    for link in links:
        head.Links.add(Hash=bytes(link.cid), Name=link.name.encode(), Tsize=link.total_size)
    encoded: bytes = head.SerializeToString()
    if data is not None:
        encoded += _PBNode(Data=data).SerializeToString()
    return encoded


def decode(block: bytes) -> PbNode:
    """Decode a node. Raises MalformedNodeError if it is invalid or links to an unsupported CID."""
    node = _PBNode()
    try:
        node.ParseFromString(block)
    except DecodeError as error:
        raise MalformedNodeError(f"not a dag-pb node ({error})") from error
    if len(node.Links) > MAX_LINKS:
        raise MalformedNodeError(f"dag-pb node has {len(node.Links)} links", expected=f"at most {MAX_LINKS}")
    try:
        links = tuple(Link(Cid.from_bytes(link.Hash), link.Name.decode(), link.Tsize) for link in node.Links)
    except InvalidCidError as error:
        raise MalformedNodeError(f"invalid link in dag-pb: {error.what}", expected=error.expected) from error
    except UnicodeDecodeError as error:
        raise MalformedNodeError("a link's name in dag-pb is not UTF-8") from error
    return PbNode(links, node.Data if node.HasField("Data") else None)
