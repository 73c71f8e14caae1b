"""Dag-cbor maps that may be larger than one block, such as the scores or the dataset of a long campaign.

Such a document grows only through its lists. A writer moves each long list into *parts*, which are blocks with
consecutive elements, and leaves links in the list's place:

    {"rule": "r", "entries": [a, b, c]}    becomes    {"rule": "r", "entries": {"/parts": [link, link]}}

A reader puts the lists back, so no schema knows about parts, and a small document stays one block. The links are
ordinary ones, so pinning the root keeps the parts. A part never has parts of its own.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import accumulate, groupby
from typing import NamedTuple

from hydra_node.ipfs.errors import MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.ipfs.ipld.links import decode_node

MAX_BYTES = 16 * 2**20
"""The most bytes in all parts of a document. The scores of the largest campaign take about 13 MB."""
MAX_PARTS = 256
_INLINE_BYTES = 32 * 1024  # a list of up to this size stays in the root
_PART_BYTES = 256 * 1024  # a part may exceed this by its first element


class LargeNode(NamedTuple):
    """A dag-cbor document that `read` has put together from its root block and the further blocks with its long lists.

    Attributes:
        value: The document as its writer passed it to `split`.
        part_bytes: The total size of those further blocks.
        has_links: Whether `value` links to any block.
    """

    value: dag.Node
    part_bytes: int
    has_links: bool


def split(node: Mapping[str, dag.Node], put: Callable[[dag.Node], Cid], keep: Collection[str] = ()) -> dag.Node:
    """Prepare a dag-cbor document that may exceed one block, by moving its long lists into further blocks (*parts*).

    Lists in nested maps are moved too. Equal documents give equal results.

    Args:
        node: The document.
        put: Stores a part, without pinning it, and returns its CID.
        keep: The keys whose values must stay in the root.

    Returns:
        The root node, with links in place of the long lists. The caller stores it.

    Raises:
        TooLargeError: A reader would refuse the document for its size.
    """
    root = dict(node)
    sizes = {key: len(dag.encode(value)) for key, value in node.items() if key not in keep}
    if sum(sizes.values()) > MAX_BYTES:
        raise TooLargeError(f"a document has {sum(sizes.values()):,} bytes", expected=f"at most {MAX_BYTES:,}")
    for key, size in sizes.items():
        value = node[key]
        if isinstance(value, dict):
            root[key] = split(value, put)
        elif isinstance(value, list | tuple) and size > _INLINE_BYTES:
            root[key] = {"/parts": [put(part) for part in _divide(value)]}
    return root


def _divide(elements: Sequence[dag.Node]) -> Iterator[list[dag.Node]]:
    """Divide a list into consecutive parts, each of which takes about `_PART_BYTES` when it is encoded."""
    ends = list(accumulate(len(dag.encode(element)) for element in elements))
    for _, indices in groupby(range(len(elements)), key=lambda index: ends[index] // _PART_BYTES):
        yield [elements[index] for index in indices]


def read(root: Cid, get_block: Callable[[Cid], bytes]) -> LargeNode:
    """Read a dag-cbor document that `split` has spread over several blocks, and put its lists back together. Blocking.

    The document may come from an untrusted party. No link is followed except those to the blocks with its lists.

    Args:
        root: The CID of the node that `split` has returned.
        get_block: Returns a verified block. Its errors propagate.

    Raises:
        MalformedNodeError: A block is not dag-cbor, or the parts are not distinct lists within the limits.
    """
    sizes: dict[Cid, int] = {}
    node, root_links = decode_node(root, get_block(root))
    links = set(root_links)

    def read_part(cid: dag.Node) -> list[dag.Node]:
        # Repeating a link would make a small document expand to a large one.
        if not isinstance(cid, Cid) or cid.codec is not Multicodec.DAG_CBOR or cid in sizes:
            raise MalformedNodeError(f"{root} has an invalid or repeated link to a part")
        block = get_block(cid)
        sizes[cid] = len(block)
        elements, part_links = decode_node(cid, block)
        if not isinstance(elements, list) or len(sizes) > MAX_PARTS or sum(sizes.values()) > MAX_BYTES:
            expected = f"at most {MAX_PARTS} lists with {MAX_BYTES:,} bytes in all"
            raise MalformedNodeError(f"{root} has invalid parts", expected=expected)
        links.update(part_links)
        return elements

    def join(value: dag.Node) -> dag.Node:
        match value:
            case {"/parts": list(parts), **others} if not others:  # those could hide a link from the caller's schema
                return [element for cid in parts for element in read_part(cid)]
            case dict():
                return {key: join(each) for key, each in value.items()}
        return value

    return LargeNode(join(node), sum(sizes.values()), has_links=bool(links - sizes.keys()))
