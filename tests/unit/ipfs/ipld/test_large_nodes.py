"""Documents that span several blocks come back unchanged, and a hostile one costs a bounded read."""

from typing import Any

import pytest

from hydra_node.ipfs.errors import MalformedNodeError, TooLargeError
from hydra_node.ipfs.ipld import large_nodes
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES
from tests.support.ipfs.datasets import Memory

LONG = [number.to_bytes(50_000) for number in range(50)]


def test_long_lists_leave_the_root_at_any_depth_of_maps() -> None:
    memory = Memory()
    document: Any = {"name": "n", "entries": LONG, "lineage": {"spans": LONG[::-1], "terms": [1]}, "leaves": LONG[:2]}
    root = memory.put_node(large_nodes.split(document, memory.put_node, keep=["leaves"]))
    assert max(map(len, memory.blocks.values())) < MAX_BLOCK_BYTES
    assert memory.get_node(root)["leaves"] == LONG[:2]
    part_bytes = sum(len(block) for cid, block in memory.blocks.items() if cid != root)
    assert large_nodes.read(root, memory.block) == (document, part_bytes, False)


def test_a_small_document_is_one_unchanged_block() -> None:
    document: Any = {"entries": [1, 2], "inner": {"empty": []}}
    assert large_nodes.split(document, pytest.fail) == document


def test_a_link_within_a_part_is_noticed_but_not_followed() -> None:
    memory = Memory()
    root = memory.put_large_node({"entries": [*LONG[:2], Memory().put_node(["absent"])]})
    assert large_nodes.read(root, memory.block).has_links


def test_a_link_beside_the_parts_is_not_hidden() -> None:
    memory = Memory()
    document: Any = {"entries": {"/parts": [memory.put_node([1])], "more": memory.put_node([2])}}
    assert large_nodes.read(memory.put_node(document), memory.block) == (document, 0, True)


def test_invalid_parts_are_refused() -> None:
    memory = Memory()
    part = memory.put_node([1])
    too_many = [memory.put_node([number]) for number in range(large_nodes.MAX_PARTS + 1)]
    for parts in ([part, part], ["text"], [memory.add(b"file")], [memory.put_node({"/parts": [part]})], too_many):
        with pytest.raises(MalformedNodeError, match="part"):
            large_nodes.read(memory.put_node({"entries": {"/parts": parts}}), memory.block)


def test_writers_and_readers_share_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    memory = Memory()
    root = memory.put_large_node({"entries": LONG})
    monkeypatch.setattr(large_nodes, "MAX_BYTES", 10**6)
    with pytest.raises(TooLargeError):
        memory.put_large_node({"entries": LONG})
    with pytest.raises(MalformedNodeError, match="1,000,000 bytes"):
        large_nodes.read(root, memory.block)
