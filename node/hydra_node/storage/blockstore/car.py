"""Import and export of CARv1 archives (ipld.io/specs/transport/car/carv1)."""

from collections.abc import Callable, Iterable, Iterator
from typing import BinaryIO

from hydra_node.storage.blockstore.store import BlockStore
from hydra_node.storage.errors import InvalidCidError, MalformedNodeError, StorageError, TooLargeError
from hydra_node.storage.ipld import dag
from hydra_node.storage.ipld.cid import MAX_BLOCK_BYTES, Cid

MAX_HEADER_BYTES = 64 * 1024
_VARINT_BYTES = 9
_V0 = bytes((0x12, 0x20))
_V0_BYTES, _V1_BYTES = 34, 36


class MalformedCarError(StorageError):
    """A stream is not a CARv1 archive or is truncated."""


def encode_car(roots: Iterable[Cid], blocks: Iterable[tuple[Cid, bytes]]) -> Iterator[bytes]:
    """Yield the archive's header, then one section per block."""
    header = dag.encode({"roots": list(roots), "version": 1})
    yield _varint(len(header)) + header
    for cid, data in blocks:
        name = bytes(cid)
        yield _varint(len(name) + len(data)) + name + data


def export_car(store: BlockStore, root: Cid) -> Iterator[bytes]:
    """Stream a DAG as an archive, deduplicated and with parents first. Raises BlockNotFoundError."""
    return encode_car([root], ((cid, store.get(cid)) for cid in store.walk(root)))


def import_car(stream: BinaryIO, put: Callable[[Cid, bytes], object]) -> list[Cid]:
    """Pass each verified block to `put` and return the roots. Raises StorageError for an invalid archive."""
    roots = _header(stream)
    while (length := _read_varint(stream)) is not None:
        if length > MAX_BLOCK_BYTES + _V1_BYTES:
            raise TooLargeError(f"CAR section has {length} bytes", expected=f"at most {MAX_BLOCK_BYTES + _V1_BYTES}")
        section = _read(stream, length)
        size = _V0_BYTES if section.startswith(_V0) else _V1_BYTES
        try:
            cid = Cid.from_bytes(section[:size])
        except InvalidCidError as error:
            raise MalformedCarError(f"invalid CID in CAR section ({error.what})") from error
        data = section[size:]
        cid.verify(data)
        put(cid, data)
    return roots


def _header(stream: BinaryIO) -> list[Cid]:
    length = _read_varint(stream)
    if length is None:
        raise MalformedCarError("the file is empty", expected="a CAR archive")
    if length > MAX_HEADER_BYTES:
        raise MalformedCarError(
            f"not a CAR archive, or its header is too large ({length} bytes)",
            expected=f"at most {MAX_HEADER_BYTES}, about {MAX_HEADER_BYTES // 41} roots",
        )
    try:
        header = dag.decode(_read(stream, length))
    except MalformedNodeError as error:
        raise MalformedCarError(f"not a CAR archive ({error.what})", expected="a CARv1 header") from error
    roots = header.get("roots") if isinstance(header, dict) and header.get("version") == 1 else None
    if not isinstance(roots, list):
        raise MalformedCarError("unsupported CAR header", expected="version 1 with roots")
    cids = [root for root in roots if isinstance(root, Cid)]
    if len(cids) != len(roots):
        raise MalformedCarError("the CAR header has roots that are not CIDs")
    if not cids:
        raise MalformedCarError("the CAR archive has no roots to pin", expected="at least one root")
    return cids


def _read(stream: BinaryIO, length: int) -> bytes:
    data = bytearray()
    while len(data) < length:
        piece = stream.read(length - len(data))
        if not piece:
            raise MalformedCarError("the CAR archive ends in the middle of a block")
        data += piece
    return bytes(data)


def _read_varint(stream: BinaryIO) -> int | None:
    """Read an unsigned LEB128 integer, or return None at the end of the stream."""
    value = 0
    for i in range(_VARINT_BYTES):
        byte = stream.read(1)
        if not byte:
            if i == 0:
                return None
            raise MalformedCarError("the CAR archive ends in the middle of a length")
        value |= (byte[0] & 0x7F) << (7 * i)
        if byte[0] < 0x80:
            return value
    raise MalformedCarError("a length in the CAR archive is longer than nine bytes")


def _varint(value: int) -> bytes:
    out = bytearray()
    while value >= 0x80:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)
