"""Files and folders of this machine as UnixFS content, and back. Nothing here recurses, so any depth is fine."""

import stat
from collections import defaultdict
from pathlib import Path

from hydra_node.storage.errors import MalformedNodeError, UnreadableFileError
from hydra_node.storage.ipld.cid import Cid, Codec
from hydra_node.storage.ipld.unixfs import (
    Entry,
    Get,
    Kind,
    Put,
    export_file,
    import_stream,
    list_directory,
    put_directory,
    read_node,
)


def scan(path: Path) -> list[Path]:
    """`path` and all below it, hidden files included, folders before what is in them.

    Raises UnreadableFileError for what has no place in UnixFS here: links, devices, pipes, names that are not UTF-8.
    """
    found = [path]
    for each in found:
        mode = (path.stat() if each is path else each.lstat()).st_mode
        if stat.S_ISDIR(mode):
            found.extend(sorted(each.iterdir()))
        elif not stat.S_ISREG(mode):
            raise UnreadableFileError(f"{each} is neither a file nor a folder", remedy="leave it out")
        try:
            each.name.encode()
        except UnicodeEncodeError as error:
            raise UnreadableFileError(f"the name of {str(each)!r} is not UTF-8", remedy="rename it") from error
    return found


def size_of(path: Path) -> int:
    """The bytes of content that `import_tree` reads; raises as it does."""
    return sum(each.stat().st_size for each in scan(path) if not each.is_dir())


def import_tree(path: Path, put: Put) -> Entry:
    """Store a file, or a folder with all below it; raises UnreadableFileError as `scan` does, before anything is stored."""
    inside: defaultdict[Path, dict[str, Entry]] = defaultdict(dict)
    for each in reversed(scan(path)):
        if each.is_dir():
            entry = put_directory(inside.pop(each, {}), put)
        else:
            with each.open("rb") as stream:
                entry = import_stream(stream, put)
        inside[each.parent][each.name] = entry
    return entry


def export_tree(cid: Cid, get: Get, target: Path) -> int:
    """Write a file, or a folder with all below it, to `target`, which must not exist; the bytes of content.

    Raises MalformedNodeError for names that lead elsewhere, and as `export_file` does; what is written by then stays.
    """
    size = 0
    pending = [(cid, target)]
    while pending:
        cid, path = pending.pop()
        if cid.codec is Codec.RAW or read_node(cid, block := get(cid)).kind in (Kind.FILE, Kind.RAW):
            with path.open("xb") as file:
                size += sum(file.write(piece) for piece in export_file(cid, get))
            continue
        path.mkdir()
        for link in list_directory(cid, block):
            if link.name in ("", ".", "..") or Path(link.name).name != link.name or "\0" in link.name:
                raise MalformedNodeError(f"{cid} has an entry named {link.name[:60]!r}", expected="a plain name")
            pending.append((link.cid, path / link.name))
    return size
