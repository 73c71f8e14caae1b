"""Walk a tree of IPFS directories, as `ipfs add -r` makes it. It comes from strangers, so all work is bounded."""

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from hydra_node.ipfs.errors import ContentNotFoundError, MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import MAX_DEPTH, UnixfsKind, list_directory, read_node
from hydra_node.system import file_names

MAX_ENTRIES = 1_000_000  # a few blocks that link to each other repeatedly can describe an enormous tree

Get = Callable[[Cid], bytes]
"""Returns the block that has a CID, verified."""


def kind_of(cid: Cid, get: Get) -> UnixfsKind:
    """Return whether `cid` is a file, a directory or something else. Raises MalformedNodeError if it is not UnixFS."""
    return UnixfsKind.FILE if cid.codec is Multicodec.RAW else read_node(cid, get(cid)).kind


def entries(cid: Cid, get: Get) -> Iterator[tuple[str, Cid]]:
    """Yield the name and the CID of each entry of a basic or sharded (HAMT) directory. Raises MalformedNodeError."""
    block = get(cid)
    if read_node(cid, block).kind is not UnixfsKind.SHARD:
        yield from ((link.name, link.cid) for link in list_directory(cid, block))
        return
    pending = [(cid, 0)]
    seen: set[bytes] = set()
    while pending:
        shard, depth = pending.pop()
        node = read_node(shard, get(shard))
        # Every shard leads to an entry within a few levels, so a limit on entries bounds the work.
        if node.kind is not UnixfsKind.SHARD or not node.links or shard.digest in seen or depth > MAX_DEPTH:
            raise MalformedNodeError(f"{cid} is not a valid sharded directory")
        seen.add(shard.digest)
        # A name starts with its bucket in hexadecimal. A bucket alone links to the next level.
        width = len(f"{node.fanout - 1:X}")
        for link in node.links:
            if len(link.name) == width:
                pending.append((link.cid, depth + 1))
            else:
                yield link.name[width:], link.cid


def resolve(root: Cid, names: Sequence[str], get: Get) -> Cid:
    """Follow the `names` of a path from the directory `root`, and return the CID at its end.

    Raises:
        ContentNotFoundError: A directory has no such entry.
        MalformedNodeError: The path leads through a file.
    """
    cid = root
    for wanted in names:
        found = next((child for name, child in entries(cid, get) if name == wanted), None)
        if found is None:
            raise ContentNotFoundError(f"{cid} has no entry {wanted!r}", remedy=f"see: ipfs ls {cid}")
        cid = found
    return cid


def plain_name(name: str) -> str:
    """Return the name under which a directory's entry is saved. Raises MalformedNodeError if it would lie elsewhere."""
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        raise MalformedNodeError(f"a folder has an entry named {name[:60]!r}", expected="a plain name")
    return file_names.escape(name)


def walk_tree(root: Cid, get: Get, target: Path, on_symlink: Callable[[Path], object]) -> Iterator[tuple[Cid, Path]]:
    """Create a tree's directories at `target`, and yield the CID and the destination of each of its files.

    A symbolic link could lead to any file on this machine, so `on_symlink` only gets its path within the tree.
    """
    pending = [(root, target)]
    for cid, path in pending:
        kind = kind_of(cid, get)
        if kind is UnixfsKind.SYMLINK and path != target:
            on_symlink(path.relative_to(target))
            continue
        if kind not in (UnixfsKind.DIRECTORY, UnixfsKind.SHARD):
            yield cid, path
            continue
        path.mkdir()
        for name, child in entries(cid, get):
            if len(pending) >= MAX_ENTRIES:
                raise TooLargeError(f"{root} has too many entries", expected=f"at most {MAX_ENTRIES:,}")
            pending.append((child, path / plain_name(name)))
