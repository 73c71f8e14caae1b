"""Delete files from a block store although pins keep them, as a withdrawal of data demands."""

from collections.abc import Collection
from contextlib import suppress

from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import NotPinnedError
from hydra_node.ipfs.ipld import dag, large_nodes
from hydra_node.ipfs.ipld.cid import Cid, Multicodec


def erase(store: BlockStore, files: Collection[Cid]) -> None:
    """Delete these `files`, apart from blocks that other pinned files share. Safe to repeat after a crash.

    A document that lists such a file among others, as a dataset's manifest does, stays readable with all the others.
    """
    doomed = {each for each in files if store.has(each)}
    if not doomed:
        return
    for pin in store.pins():
        # Only documents link to whole files, so no file's own blocks need to be read.
        documents, others = documents_under(store, pin)
        if doomed.isdisjoint(others):
            continue
        if (kept := others - doomed) or (documents and not tags.read(store, pin)[0]):
            # A raw link keeps a document's own block, without what that links to.
            blocks: list[dag.Node] = [*(Cid(Multicodec.RAW, each.digest) for each in documents), *sorted(kept, key=str)]
            root = large_nodes.split({"kept": blocks}, lambda part: _put(store, part))
            store.pin(_put(store, root))
        with suppress(NotPinnedError):  # another process has just removed it
            store.unpin(pin)
    store.discard(*doomed)


def documents_under(store: BlockStore, pin: Cid) -> tuple[list[Cid], set[Cid]]:
    """Return the DAG-CBOR nodes under a pin, and the roots of the files to which they link."""
    documents: dict[Cid, None] = {}
    files, pending = set(), [pin]
    while pending:
        cid = pending.pop()
        if cid.codec is not Multicodec.DAG_CBOR:
            files.add(cid)
        elif cid not in documents:
            documents[cid] = None
            pending += store.available_links(cid)
    return list(documents), files


def _put(store: BlockStore, node: dag.Node) -> Cid:
    data = dag.encode(node)
    cid = Cid.of(Multicodec.DAG_CBOR, data)
    store.put(cid, data)
    return cid
