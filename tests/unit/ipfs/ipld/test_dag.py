import contextlib

import dag_cbor
import multiformats
import pytest
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

LEAF = Cid.of(Multicodec.RAW, b"leaf")

nodes = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**64), 2**64 - 1)
    | st.sampled_from([23, 24, 255, 256, 2**16 - 1, 2**16, 2**32 - 1, 2**32])
    | st.floats(allow_nan=False, allow_infinity=False)
    | st.text(max_size=8)
    | st.binary(max_size=8)
    | st.binary(max_size=8).map(lambda data: Cid.of(Multicodec.RAW, data)),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=4), inner, max_size=4),
    max_leaves=20,
)


@given(nodes)
def test_encode_decode_round_trip(node):
    assert dag.decode(dag.encode(node)) == node


def test_equal_maps_have_equal_bytes_whatever_their_order():
    assert dag.encode({"b": 1, "a": 2}) == dag.encode({"a": 2, "b": 1})


def test_links_are_found_in_order():
    other = Cid.of(Multicodec.DAG_CBOR, b"\x00")
    assert dag.decode_with_links(dag.encode({"a": [LEAF, {"x": other}], "b": LEAF}))[1] == [LEAF, other, LEAF]


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_malformed_node(data):
    try:
        node = dag.decode(data)
    except MalformedNodeError:
        return
    assert dag.encode(node) == data


@pytest.mark.parametrize(
    "data",
    [
        b"",
        b"\x81" * 100_000,  # excessive nesting
        b"\x9b" + b"\xff" * 8,  # a list of 2^64 - 1 items
        b"\x5b" + b"\xff" * 8,  # a byte string of 2^64 - 1 bytes
        b"\xd8\x2a\x40",  # an empty CID
        b"\xd8\x2a\x41\x00",
        b"\xd8\x2a\x43\x00\x01\x55",
        b"\xfb\x7f\xf8" + b"\x00" * 6,  # NaN
        b"\xa2\x61b\x01\x61a\x02",  # keys out of order
        b"\xa2\x61a\x01\x61a\x02",  # the same key twice
        b"\x18\x01",  # non-minimal integer encoding
        b"\x00\x00",  # two values
    ],
)
def test_malicious_input_is_rejected(data):
    with pytest.raises(MalformedNodeError):
        dag.decode(data)


def test_a_value_bomb_is_stopped():
    bomb = b"\x9a" + (1_000_000).to_bytes(4, "big") + b"\x80" * 1_000_000
    with pytest.raises(MalformedNodeError, match="too many"):
        dag.decode(bomb, max_values=1000)


def test_unencodable_values_are_rejected():
    for node in (float("nan"), {1: 2}, object(), 2**65):
        with pytest.raises(MalformedNodeError):
            dag.encode(node)


def for_the_library(node):
    if isinstance(node, list):
        return [for_the_library(value) for value in node]
    if isinstance(node, dict):
        return {key: for_the_library(value) for key, value in node.items()}
    return multiformats.CID.decode(bytes(node)) if isinstance(node, Cid) else node


@given(nodes | st.just([Cid(Multicodec.DAG_PB, LEAF.digest, 0), "é" * 300, {"é": 1, "zz": 2, "abc": 3}]))
def test_an_independent_codec_writes_the_same_bytes(node):
    data = dag_cbor.encode(for_the_library(node))
    assert dag.encode(node) == data
    assert dag.decode(data) == node


@given(nodes, st.integers(0, 60), st.integers(0, 255))
def test_damaged_bytes_are_accepted_only_if_they_are_canonical(node, place, byte):
    data = dag.encode(node)
    for damaged in (data[:place] + bytes([byte]) + data[place + 1 :], data[:place]):
        with contextlib.suppress(MalformedNodeError):
            assert dag_cbor.encode(for_the_library(dag.decode(damaged))) == damaged


@pytest.mark.parametrize("empty", [[], {}])
def test_a_flood_of_empty_containers_is_refused(empty):
    with pytest.raises(MalformedNodeError, match="too many"):
        dag.decode(dag.encode([empty] * 2000))


def test_the_counts_of_the_most_classes_that_a_campaign_may_have_are_read():
    groups = [[number, 0, 0, 0] for number in range(100_000)]
    assert dag.decode(dag.encode(groups)) == groups
