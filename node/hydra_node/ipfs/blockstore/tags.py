"""Named pins, called *tags*, with which several jobs can keep the same file independently.

The block store does not count pins, so if two jobs pinned one file, the first to unpin it would expose it to garbage
collection. A tag is instead a small pinned node that holds a name and links to the file.
"""

import threading
from collections.abc import Callable

from cachetools import LRUCache, cached

from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

_MAX_BYTES = 32 * 1024
_CACHED_TAGS = 65_536


def node(name: str, file: Cid) -> dag.Node:
    """Return the dag-cbor document of a *tag*, a named pin that links to `file`.

    While the document is stored and pinned, garbage collection keeps `file`, even if other users of the file unpin it.
    """
    return {"tag": name, "file": file}


def exists(store: BlockStore, name: str, file: Cid) -> bool:
    """Return whether the store has a named pin (a tag) that keeps `file` under `name`."""
    return store.is_pinned(Cid.of(Multicodec.DAG_CBOR, dag.encode(node(name, file))))


def read(store: BlockStore, pin: Cid) -> tuple[str, Cid]:
    """Return the name of a pin and the content that it keeps. A pin that is no tag yields "" and its own CID."""
    try:
        return _read(store, pin)
    except StorageError:  # removed concurrently, or awaiting repair
        return "", pin


# Several tasks go through all pins again and again. A CID's content never changes, whichever store has it.
@cached(LRUCache(_CACHED_TAGS), key=lambda _store, pin: pin, lock=threading.Lock())
def _read(store: BlockStore, pin: Cid) -> tuple[str, Cid]:
    may_be_tag = pin.codec is Multicodec.DAG_CBOR and store.size(pin) <= _MAX_BYTES
    decoded = dag.decode(store.get(pin)) if may_be_tag else None
    match decoded:
        case {"tag": str(name), "file": Cid() as file}:
            return name, file
    return "", pin


def discard(store: BlockStore, matches: Callable[[str], bool]) -> int:
    """Remove the named pins whose name `matches`, delete the blocks that only they kept, and return the bytes freed."""
    names = {pin: read(store, pin)[0] for pin in store.pins()}
    pins = [pin for pin, name in names.items() if name and matches(name)]
    return store.discard(*pins) if pins else 0
