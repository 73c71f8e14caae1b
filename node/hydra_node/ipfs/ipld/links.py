"""Codec-independent link extraction and DAG traversal."""

from collections.abc import Callable, Iterator, Sequence

from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec


def decode_links(cid: Cid, data: bytes) -> list[Cid]:
    """Return the links of a verified block, in order. Raises MalformedNodeError."""
    if cid.codec is Multicodec.DAG_PB:
        return [link.cid for link in unixfs.decode_dag_pb(data).links]
    return dag.links(dag.decode(data)) if cid.codec is Multicodec.DAG_CBOR else []


def walk_dag(root: Cid, links: Callable[[Cid], Sequence[Cid]]) -> Iterator[Cid]:
    """Yield `root` and each descendant once, in depth-first preorder. `links` is not called for raw blocks.

    A block is yielded once per codec that it is linked with, since the codec determines its children.
    """
    seen: set[tuple[Multicodec, bytes]] = set()
    pending = [root]
    while pending:
        cid = pending.pop()
        if (cid.codec, cid.digest) in seen:
            continue
        seen.add((cid.codec, cid.digest))
        yield cid
        if cid.codec is not Multicodec.RAW:
            pending.extend(reversed(links(cid)))
