"""Finds the blocks that a block links to, whatever its format, and walks the graph that they form."""

import re
import threading
from collections.abc import Callable, Iterator, Sequence
from itertools import islice

from cachetools import LRUCache

from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

# Fetching, pinning and collecting garbage all walk the same manifests, whose other values are slow to read.
_known_links = LRUCache[bytes, Sequence[Cid]](65_536, lambda links: 1 + len(links))  # a block has fewer
_known_links_lock = threading.Lock()
_DIGEST_IN_CID = re.compile(rb"\x12\x20(.{32})", re.DOTALL)  # after the code and the size of SHA2-256


def decode_links(cid: Cid, data: bytes) -> Sequence[Cid]:
    """Return the CIDs that a verified block links to, in order. Blocking; raises MalformedNodeError."""
    if cid.codec is Multicodec.DAG_PB:
        return [link.cid for link in unixfs.decode_dag_pb(data).links]
    if cid.codec is Multicodec.RAW:
        return []
    with _known_links_lock:
        known = _known_links.get(cid.digest)
    return decode_node(cid, data)[1] if known is None else known


def decode_node(cid: Cid, data: bytes) -> tuple[dag.Node, Sequence[Cid]]:
    """Return the value and the distinct links of a verified dag-cbor block. Blocking; raises MalformedNodeError."""
    node, links = dag.decode_with_links(data)
    distinct = tuple(dict.fromkeys(links))
    with _known_links_lock:
        _known_links[cid.digest] = distinct
    return node, distinct


def probable_links(cid: Cid, data: bytes) -> set[bytes]:
    """Return the digests of the blocks that a block seems to link to, without decoding it.

    Other values can look like links, so the result is only good for a guess, such as whom to ask for those blocks.
    """
    if cid.codec is Multicodec.RAW:
        return set()
    return {found[1] for found in islice(_DIGEST_IN_CID.finditer(data), unixfs.MAX_LINKS)}


def walk_dag(root: Cid, links: Callable[[Cid], Sequence[Cid]]) -> Iterator[Cid]:
    """Yield the CIDs of `root` and of each descendant once, in depth-first preorder.

    `links` returns a block's children. It is called after that block has been yielded, and never for raw blocks. A
    block is yielded once per codec that it is linked with, since the codec determines its children.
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
