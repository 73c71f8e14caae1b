"""What blocks link to, and all that is reached from one."""

from collections.abc import Callable, Iterator, Sequence

from hydra_node.storage.ipld import dag, dagpb
from hydra_node.storage.ipld.cid import Cid, Codec


def links_of(cid: Cid, data: bytes) -> list[Cid]:
    """The CIDs in a verified block, in order; raises MalformedNodeError."""
    if cid.codec is Codec.DAG_PB:
        return [link.cid for link in dagpb.decode(data).links]
    return dag.links(dag.decode(data)) if cid.codec is Codec.DAG_CBOR else []


def reachable(root: Cid, links: Callable[[Cid], Sequence[Cid]]) -> Iterator[Cid]:
    """`root` and every block below it, each once, after one that links to it. Raises what `links` raises.

    `links` is asked only for blocks that may have any.
    """
    seen: set[bytes] = set()
    pending = [root]
    while pending:
        cid = pending.pop()
        if cid.digest in seen:
            continue
        seen.add(cid.digest)
        yield cid
        if cid.codec is not Codec.RAW:
            pending.extend(reversed(links(cid)))
