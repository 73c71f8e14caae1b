"""UnixFS import and export of local files and directories. Traversal is iterative, so depth is unlimited."""

import stat
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from hydra_node.ipfs.errors import MalformedNodeError, StorageError, TooLargeError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.unixfs import (
    Get,
    Put,
    UnixfsEntry,
    UnixfsKind,
    import_stream,
    put_directory,
    read_directory,
    read_node,
)

MAX_ENTRIES = 1_000_000  # a few blocks that link to each other repeatedly can describe an enormous tree


def scan(path: Path) -> list[Path]:
    """List `path` and its descendants, parents first, including hidden files.

    Raises StorageError for symlinks, devices, pipes and non-UTF-8 names.
    """
    found = [path]
    for each in found:
        mode = (path.stat() if each is path else each.lstat()).st_mode
        if stat.S_ISDIR(mode):
            found.extend(sorted(each.iterdir()))
        elif not stat.S_ISREG(mode):
            raise StorageError(f"{each} is not a regular file or directory", remedy="move or remove it")
        try:
            each.name.encode()
        except UnicodeEncodeError as error:
            raise StorageError(f"the name of {str(each)!r} is not UTF-8", remedy="rename it") from error
    return found


def import_tree(path: Path, put: Put) -> UnixfsEntry:
    """Import a file or directory tree. Errors from `scan` are raised before any block is stored."""
    inside: defaultdict[Path, dict[str, UnixfsEntry]] = defaultdict(dict)
    for each in reversed(scan(path)):
        if each.is_dir():
            entry = put_directory(inside.pop(each, {}), put)
        else:
            with each.open("rb") as stream:
                entry = import_stream(stream, put)
        inside[each.parent][each.name] = entry
    return entry


def walk_tree(root: Cid, get: Get, target: Path) -> Iterator[tuple[Cid, Path]]:
    """Create a tree's directories at `target` and yield each file's CID and destination."""
    pending = [(root, target)]
    for cid, path in pending:
        if cid.codec is Multicodec.RAW or read_node(cid, get(cid)).kind in (UnixfsKind.FILE, UnixfsKind.RAW):
            yield cid, path
            continue
        path.mkdir()
        for link in read_directory(cid, get(cid), get):
            if len(pending) >= MAX_ENTRIES:
                raise TooLargeError(f"{root} has too many entries", expected=f"at most {MAX_ENTRIES:,}")
            if link.name in ("", ".", "..") or Path(link.name).name != link.name or "\0" in link.name:
                raise MalformedNodeError(f"{cid} has an entry named {link.name[:60]!r}", expected="a plain name")
            pending.append((link.cid, path / link.name))
