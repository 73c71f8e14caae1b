"""Whole files in and out of a block store, without a storage node."""

from collections.abc import Callable, Iterator
from typing import BinaryIO

from hydra_node.ipfs.ipld import unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import FileWalk, Put, import_stream


def import_file(stream: BinaryIO, put: Put) -> Cid:
    """Import a file and return its root CID. `put` receives children before parents."""
    return import_stream(stream, put).cid


def export_file(cid: Cid, get: Callable[[Cid], bytes], max_bytes: int | None = None) -> Iterator[bytes]:
    """Yield a file's chunks using `FileWalk`. `get` must return verified blocks."""
    walk = FileWalk(cid, max_bytes)
    while (wanted := walk.wanted) is not None:
        chunk = walk.feed(get(wanted))
        if chunk:
            yield chunk


def import_with_wrapped_leaves(data: bytes, put: Put, version: int = 1) -> unixfs.UnixfsEntry:
    """Store a file whose leaves are dag-pb nodes. With `version` 0, this is the layout of a plain `ipfs add`."""

    def store(children: list[unixfs.UnixfsEntry], chunk: bytes = b"") -> unixfs.UnixfsEntry:
        sizes = [child.size for child in children]
        size = len(chunk) + sum(sizes)
        message = unixfs._UnixFs(Type=unixfs.UnixfsKind.FILE, Data=chunk or None, filesize=size, blocksizes=sizes)
        links = [unixfs.Link(child.cid, "", child.total_size) for child in children]
        block = unixfs.encode_dag_pb(links, message.SerializeToString())
        cid = Cid.of(Multicodec.DAG_PB, block, version)
        put(cid, block)
        return unixfs.UnixfsEntry(cid, size, len(block) + sum(child.total_size for child in children))

    level = [store([], data[at : at + unixfs.CHUNK_BYTES]) for at in range(0, len(data) or 1, unixfs.CHUNK_BYTES)]
    while len(level) > 1:
        level = [store(level[at : at + unixfs.LINKS_PER_NODE]) for at in range(0, len(level), unixfs.LINKS_PER_NODE)]
    return level[0]
