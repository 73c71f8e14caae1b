"""UnixFS files and directories (specs.ipfs.tech/unixfs), and the dag-pb nodes that hold them.

Files use Kubo's balanced layout (256 KiB leaves, 174 links per node), so CIDs match those of `ipfs add --cid-version=1
--raw-leaves`. Memory use is bounded by one chunk and one node per level. Local directories are imported
iteratively, so their depth is unlimited.

Canonical dag-pb (ipld.io/specs/codecs/dag-pb) puts `Links` (field 2) before `Data` (field 1), unlike standard protobuf
serializers. Concatenated protobuf messages parse as their union, so the two fields are serialized separately and
joined.
"""

import stat
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Any, BinaryIO

from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from google.protobuf.message import DecodeError

from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError, StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

_Field = descriptor_pb2.FieldDescriptorProto


MAX_LINKS = 8192
"""The most links in a node, which bounds its decoding time. The largest unsharded directory has fewer."""
_MAX_LINK_BYTES = 64 * MAX_LINKS


@dataclass(frozen=True, slots=True)
class Link:
    """A link in a dag-pb node: the child's CID, its name if it is in a directory, and its blocks' total size."""

    cid: Cid
    name: str
    total_size: int


@dataclass(frozen=True, slots=True)
class PbNode:
    """A decoded dag-pb block, the container format of IPFS files and directories: its links, and its UnixFS message."""

    links: tuple[Link, ...]
    data: bytes | None


_BYTES = {"type": _Field.TYPE_BYTES, "label": _Field.LABEL_OPTIONAL}
_NUMBER = {"type": _Field.TYPE_UINT64, "label": _Field.LABEL_OPTIONAL}
_NUMBERS = {"type": _Field.TYPE_UINT64, "label": _Field.LABEL_REPEATED}
_LINKS = {"type": _Field.TYPE_MESSAGE, "label": _Field.LABEL_REPEATED, "type_name": ".PBLink"}
_pool = descriptor_pool.DescriptorPool()


def _define_message(name: str, **fields: Any) -> Any:
    """Build the class of a proto2 message without protoc. The fields are numbered in their order, from 1."""
    imports = ["PBLink.proto"] if _LINKS in fields.values() else []
    file = descriptor_pb2.FileDescriptorProto(name=f"{name}.proto", syntax="proto2", dependency=imports)
    message = file.message_type.add(name=name)
    for number, (field_name, kind) in enumerate(fields.items(), 1):
        message.field.add(name=field_name, number=number, **kind)
    _pool.Add(file)
    return message_factory.GetMessageClass(_pool.FindMessageTypeByName(name))


_PBLink = _define_message("PBLink", Hash=_BYTES, Name=_BYTES, Tsize=_NUMBER)
_PBNode = _define_message("PBNode", Data=_BYTES, Links=_LINKS)
# Enums are encoded as varints, so `Type`, which holds a `UnixfsKind`, needs no enum descriptor.
_UnixFs = _define_message(
    "UnixFs", Type=_NUMBER, Data=_BYTES, filesize=_NUMBER, blocksizes=_NUMBERS, hashType=_NUMBER, fanout=_NUMBER
)
_Skimmed = _define_message("Skimmed", first=_BYTES, second=_BYTES)
"""Any message, read without building its repeated fields.

The parser builds those before they can be counted, and no other thread runs meanwhile. So a node is skimmed first, to
bound all that is not its data.
"""


def encode_dag_pb(links: Sequence[Link], data: bytes | None) -> bytes:
    """Encode links and a serialized UnixFS message as a block in canonical dag-pb."""
    messages = [_PBLink(Hash=bytes(link.cid), Name=link.name.encode(), Tsize=link.total_size) for link in links]
    encoded: bytes = _PBNode(Links=messages).SerializeToString()
    if data is not None:
        encoded += _PBNode(Data=data).SerializeToString()
    return encoded


def replace_links(block: bytes, change: Callable[[bytes], bytes]) -> bytes:
    """Return a dag-pb block with `change` applied to the binary CID of each link. Raises MalformedNodeError."""
    node = _parse_node(block)
    for link in node.Links:
        link.Hash = change(link.Hash)
    return bytes(node.SerializeToString())


def _parse_node(block: bytes) -> Any:
    node = _PBNode()
    try:
        if len(block) - len(_Skimmed.FromString(block).first) > _MAX_LINK_BYTES:
            raise MalformedNodeError("dag-pb node has too many links", expected=f"at most {_MAX_LINK_BYTES} bytes")
        node.ParseFromString(block)
    except DecodeError as error:
        raise MalformedNodeError(f"not a dag-pb node ({error})") from error
    if len(node.Links) > MAX_LINKS:
        raise MalformedNodeError(f"dag-pb node has {len(node.Links)} links", expected=f"at most {MAX_LINKS}")
    return node


def decode_dag_pb(block: bytes) -> PbNode:
    """Decode a dag-pb block. Raises MalformedNodeError if it is invalid, has too many links, or links to dag-cbor."""
    node = _parse_node(block)
    try:
        links = tuple(Link(Cid.from_bytes(link.Hash), link.Name.decode(), link.Tsize) for link in node.Links)
    except InvalidCidError as error:
        raise MalformedNodeError(f"invalid link in dag-pb: {error.what}", expected=error.expected) from error
    except UnicodeDecodeError as error:
        raise MalformedNodeError("a link's name in dag-pb is not UTF-8") from error
    # Otherwise a file or a folder could bring along dag-cbor whose shape no schema has checked.
    if any(link.cid.codec is Multicodec.DAG_CBOR for link in links):
        raise MalformedNodeError("dag-pb links to a dag-cbor node", expected="only files and directories")
    return PbNode(links, node.Data if node.HasField("Data") else None)


CHUNK_BYTES = 256 * 1024
LINKS_PER_NODE = 174
MAX_DIRECTORY_BYTES = 256 * 1024
"""Maximum total size of a directory's names and CIDs. Kubo shards larger directories (HAMT), which are only read."""
MAX_DEPTH = 16
"""The most levels in a file's tree of blocks. With the usual 174 links per block, 7 levels already exceed any disk."""
# These two bound the size of a file's blocks, or padding would defeat every limit on the size of its content.
_MAX_OVERHEAD = 4
_SPARE_BYTES = 64 * 1024
# These two bound the number of a file's blocks, each of which costs a request however small or often repeated it is.
_MIN_MEAN_BLOCK_BYTES = 32 * 1024
_SPARE_BLOCKS = 32

Put = Callable[[Cid, bytes], object]


class UnixfsKind(IntEnum):
    """What a UnixFS node represents, such as a file or a directory. Hydra reads neither METADATA nor SYMLINK."""

    RAW = 0
    DIRECTORY = 1
    FILE = 2
    METADATA = 3
    SYMLINK = 4
    SHARD = 5


@dataclass(frozen=True, slots=True)
class UnixfsEntry:
    """A file or directory that has been split into blocks.

    Attributes:
        cid: Its root block.
        size: The bytes of a file's content, or 0 for a directory.
        total_size: The bytes of all its blocks.
    """

    cid: Cid
    size: int
    total_size: int


@dataclass(frozen=True, slots=True)
class FsNode:
    """One decoded block of an IPFS file or directory.

    Attributes:
        kind: Whether it belongs to a file, or is a directory.
        data: The file content that the block itself holds.
        size: The bytes of file content in and under the block.
        links: Its children.
        block_sizes: The bytes of file content under each of the `links`.
        fanout: The number of buckets in a block of a sharded directory.
    """

    kind: UnixfsKind
    data: bytes
    size: int
    links: tuple[Link, ...]
    block_sizes: tuple[int, ...]
    fanout: int = 0


class FileWriter:
    """Splits a file into IPFS blocks as it is written, and passes each block with its CID to `put`.

    Call `write` any number of times, and then `finish`. The file is never held in memory as a whole.
    """

    def __init__(self, put: Put) -> None:
        self._put = put
        self._pending = bytearray()
        self._levels: list[list[UnixfsEntry]] = [[]]

    def write(self, data: bytes | memoryview) -> None:
        """Append to the file."""
        view = memoryview(data).cast("B")
        while view:
            room = CHUNK_BYTES - len(self._pending)
            self._pending += view[:room]
            view = view[room:]
            if len(self._pending) == CHUNK_BYTES:
                self._leaf(bytes(self._pending))
                self._pending.clear()

    def finish(self) -> UnixfsEntry:
        """Emit the file's remaining blocks, and return its root CID and its sizes."""
        if self._pending or self._levels == [[]]:
            self._leaf(bytes(self._pending))
            self._pending.clear()
        level = 0
        while level < len(self._levels) - 1:
            if self._levels[level]:
                self._close(level)
            level += 1
        if len(self._levels[-1]) > 1:
            self._close(level)
        return self._levels[-1][0]

    def _leaf(self, chunk: bytes) -> None:
        cid = Cid.of(Multicodec.RAW, chunk)
        self._put(cid, chunk)
        self._push(0, UnixfsEntry(cid, len(chunk), len(chunk)))

    def _push(self, level: int, entry: UnixfsEntry) -> None:
        if level == len(self._levels):
            self._levels.append([])
        self._levels[level].append(entry)
        if len(self._levels[level]) == LINKS_PER_NODE:
            self._close(level)

    def _close(self, level: int) -> None:
        children = self._levels[level]
        self._levels[level] = []
        size = sum(child.size for child in children)
        message = _UnixFs(Type=UnixfsKind.FILE, filesize=size, blocksizes=[child.size for child in children])
        links = [Link(child.cid, "", child.total_size) for child in children]
        self._push(level + 1, _put_node(self._put, links, message))


def import_stream(stream: BinaryIO, put: Put) -> UnixfsEntry:
    """Split the content of a binary stream into IPFS blocks, and return the file's root CID and its sizes.

    `put` receives each block with its CID, children before parents.
    """
    writer = FileWriter(put)
    while chunk := stream.read(CHUNK_BYTES):
        writer.write(chunk)
    return writer.finish()


def put_directory(children: Mapping[str, UnixfsEntry], put: Put) -> UnixfsEntry:
    """Build the block of a directory from its entries by name, pass it to `put`, and return its CID and size.

    The entries must be stored already. Raises TooLargeError if their names and CIDs exceed MAX_DIRECTORY_BYTES.
    """
    links = [Link(entry.cid, name, entry.total_size) for name, entry in children.items()]
    links.sort(key=lambda link: link.name.encode())
    estimate = sum(len(link.name.encode()) + len(bytes(link.cid)) for link in links)
    if estimate > MAX_DIRECTORY_BYTES:
        raise TooLargeError(
            f"directory has {len(links)} entries", expected=f"{MAX_DIRECTORY_BYTES} bytes of names", remedy="split it"
        )
    return _put_node(put, links, _UnixFs(Type=UnixfsKind.DIRECTORY))


def _put_node(put: Put, links: Sequence[Link], message: Any) -> UnixfsEntry:
    block = encode_dag_pb(links, message.SerializeToString())
    cid = Cid.of(Multicodec.DAG_PB, block)
    put(cid, block)
    return UnixfsEntry(cid, message.filesize, len(block) + sum(link.total_size for link in links))


def require_unixfs(cid: Cid) -> Cid:
    """Return `cid` if its format is that of a file or a directory. Raises MalformedNodeError for a dag-cbor document.

    Call this before pinning a CID that another party has named. A file or directory cannot link to dag-cbor, so pinning
    it never downloads a dag-cbor document, which could have any structure.
    """
    if cid.codec is Multicodec.DAG_CBOR:
        raise MalformedNodeError(f"{cid} is a {cid.codec.name} node", expected="a UnixFS file or directory")
    return cid


def read_node(cid: Cid, block: bytes) -> FsNode:
    """Decode a verified block as UnixFS. Raises MalformedNodeError."""
    if cid.codec is Multicodec.RAW:
        return FsNode(UnixfsKind.FILE, block, len(block), (), ())
    require_unixfs(cid)
    node = decode_dag_pb(block)
    message = _UnixFs()
    try:
        data = node.data or b""
        if len(data) - len(_Skimmed.FromString(data).second) > 10 * MAX_LINKS:  # a block size takes up to ten bytes
            raise ValueError("it has too many block sizes")
        message.ParseFromString(data)
        kind = UnixfsKind(message.Type)
    except (DecodeError, ValueError) as error:
        raise MalformedNodeError(f"{cid} is not a UnixFS node ({error})") from error
    if node.data is None or not message.HasField("Type"):
        raise MalformedNodeError(f"{cid} is not a UnixFS node")
    fs = FsNode(kind, message.Data, message.filesize, node.links, tuple(message.blocksizes), message.fanout)
    if kind in (UnixfsKind.FILE, UnixfsKind.RAW):
        _check_file_node(cid, fs)
    return fs


def _check_file_node(cid: Cid, node: FsNode) -> None:
    """Reject inconsistent sizes and empty children, which would let a few blocks cause unbounded work."""
    if len(node.block_sizes) != len(node.links):
        raise MalformedNodeError(f"{cid} has {len(node.links)} links and {len(node.block_sizes)} block sizes")
    if node.size != len(node.data) + sum(node.block_sizes):
        raise MalformedNodeError(f"{cid} declares {node.size} bytes, which is not the sum of its parts")
    if not all(node.block_sizes):
        raise MalformedNodeError(f"{cid} has an empty child")


@dataclass(frozen=True, slots=True)
class _PendingBlock:
    cid: Cid
    size: int | None  # as declared by the parent
    depth: int


class FileWalk:
    """Reassembles an IPFS file from its blocks, which the caller fetches, and rejects a malformed or wasteful layout.

    While `wanted` is not None, pass that block, verified against its CID, to `feed`, which returns the next chunk of
    the file. Each block is checked against the size that its parent declares.

    Args:
        cid: The file's root block.
        max_bytes: The largest file to accept, or None for any.
    """

    def __init__(self, cid: Cid, max_bytes: int | None = None) -> None:
        require_unixfs(cid)
        self._stack = [_PendingBlock(cid, None, 0)]
        self._blocks_left = _SPARE_BLOCKS
        self._max_bytes = max_bytes
        self._allowance = _SPARE_BYTES

    @property
    def wanted(self) -> Cid | None:
        """The CID of the block that `feed` needs next, or None once the whole file has been read."""
        return self._stack[-1].cid if self._stack else None

    def upcoming(self, count: int) -> list[Cid]:
        """Return the CIDs of up to `count` blocks that the file needs next, so that the caller can fetch them ahead."""
        return [pending.cid for pending in self._stack[: -count - 1 : -1]]

    def feed(self, block: bytes) -> bytes:
        """Take the block that `wanted` names, and return the file content in it, which is empty for an inner node.

        Raises:
            MalformedNodeError: The block is no part of a file, contradicts its parent, or is padded.
            TooLargeError: The file exceeds `max_bytes`, or is split into tiny blocks.
        """
        pending = self._stack.pop()
        node = read_node(pending.cid, block)
        if node.kind not in (UnixfsKind.FILE, UnixfsKind.RAW):
            raise MalformedNodeError(f"{pending.cid} is a {node.kind.name.lower()}", expected="a file")
        if pending.size is None and self._max_bytes is not None and node.size > self._max_bytes:
            raise TooLargeError(f"{pending.cid} has {node.size} bytes", expected=f"at most {self._max_bytes}")
        if pending.size is not None and pending.size != node.size:
            raise MalformedNodeError(f"{pending.cid} has {node.size} bytes", expected=f"{pending.size} per its parent")
        if pending.size is None:
            self._allowance += _MAX_OVERHEAD * node.size
            self._blocks_left += node.size // _MIN_MEAN_BLOCK_BYTES
        self._allowance -= len(block)
        if self._allowance < 0:
            raise MalformedNodeError(f"the file's blocks take more than {_MAX_OVERHEAD} times its size")
        self._blocks_left -= len(node.links)
        if self._blocks_left < 0:
            raise TooLargeError("the file is split into tiny blocks", remedy="add it with the default chunker")
        if node.links and pending.depth >= MAX_DEPTH:
            raise MalformedNodeError(f"the file's DAG is deeper than {MAX_DEPTH} levels")
        children = zip(node.links, node.block_sizes, strict=True)
        self._stack += reversed([_PendingBlock(link.cid, size, pending.depth + 1) for link, size in children])
        return node.data


def list_directory(cid: Cid, block: bytes) -> tuple[Link, ...]:
    """Return the entries of the IPFS directory whose block is `block`.

    Raises MalformedNodeError if it is no directory.
    """
    node = read_node(cid, block)
    if node.kind is UnixfsKind.SHARD:
        raise MalformedNodeError(f"{cid} is a sharded directory", expected="a basic directory (up to ~4,000 entries)")
    if node.kind is not UnixfsKind.DIRECTORY:
        raise MalformedNodeError(f"{cid} is a {node.kind.name.lower()}", expected="a directory")
    if len({link.name for link in node.links}) < len(node.links):
        raise MalformedNodeError(f"{cid} has duplicate entry names")
    return node.links


def cid_of(data: bytes) -> Cid:
    """Return the CID that `data` would have as an IPFS file, without storing anything."""
    writer = FileWriter(lambda _cid, _block: None)
    writer.write(data)
    return writer.finish().cid


def scan(path: Path) -> list[Path]:
    """List a local file or directory and everything under it, parents first, including hidden files.

    Raises StorageError for symlinks, devices, pipes and non-UTF-8 names.
    """
    found = [path]
    for each in found:
        mode = (path.stat() if each is path else each.lstat()).st_mode
        if stat.S_ISDIR(mode):
            found.extend(sorted(each.iterdir(), key=str))
        elif not stat.S_ISREG(mode):
            raise StorageError(f"{each} is not a regular file or directory", remedy="move or remove it")
        try:
            each.name.encode()
        except UnicodeEncodeError as error:
            raise StorageError(f"the name of {str(each)!r} is not UTF-8", remedy="rename it") from error
    return found


def import_tree(path: Path, put: Put) -> UnixfsEntry:
    """Split a local file or directory tree into IPFS blocks, pass them to `put`, and return its root CID and sizes.

    If the tree holds a symlink or another unsupported entry, StorageError is raised before any block is stored.
    """
    inside: defaultdict[Path, dict[str, UnixfsEntry]] = defaultdict(dict)
    for each in reversed(scan(path)):
        if each.is_dir():
            entry = put_directory(inside.pop(each, {}), put)
        else:
            with each.open("rb") as stream:
                entry = import_stream(stream, put)
        inside[each.parent][each.name] = entry
    return entry
