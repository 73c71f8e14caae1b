"""Decoders of untrusted bytes raise only their named error. Validators retry any other until they abstain."""

import contextlib
import io

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from multiformats import multibase, multicodec, varint

from hydra_node.datasets import items
from hydra_node.datasets.errors import MalformedSubmissionError
from hydra_node.ipfs.errors import InvalidCidError, MalformedNodeError
from hydra_node.ipfs.ipld import dag, unixfs
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from tests.support.ipfs.files import import_file
from tests.support.items import array_view, raw_item

LONG_DIGEST = bytes((1, Multicodec.RAW, 0x12, 33)) + bytes(33)
LEAF = Cid.of(Multicodec.RAW, b"leaf")
VIEW, ITEMS = array_view((4,), classes=2), [raw_item(bytes(4), 1)]
HASHES = [codec.code for codec in multicodec.table(tag="multihash")]


@st.composite
def mutations(draw, *originals: bytes) -> bytes:
    data = bytearray(draw(st.sampled_from(originals)))
    for _ in range(draw(st.integers(0, 3))):
        at = draw(st.integers(0, len(data)))
        data[at : at + draw(st.integers(0, 2))] = draw(st.binary(max_size=3))
    return bytes(data)


def binary_cid(hash_code: int, size: int) -> bytes:
    return bytes((1, Multicodec.RAW, *varint.encode(hash_code), size)) + bytes(size)


def pb_node(cid: bytes, name: bytes = b"") -> bytes:
    link = bytes((0x0A, len(cid))) + cid + bytes((0x12, len(name))) + name
    return bytes((0x12, len(link))) + link


def cbor_link(cid: bytes) -> bytes:
    return b"\xd8\x2a" + dag.encode(b"\0" + cid)


def file_root() -> bytes:
    blocks: dict[Cid, bytes] = {}
    return blocks[import_file(io.BytesIO(bytes(unixfs.CHUNK_BYTES + 1)), blocks.__setitem__)]


binary_cids = mutations(bytes(LEAF), bytes(Cid(Multicodec.DAG_PB, LEAF.digest, 0))) | st.builds(
    binary_cid, st.just(0x12) | st.sampled_from(HASHES), st.integers(0, 65)
)


@given(binary_cids, st.sampled_from(["base32", "base58btc", "base16", "base64"]))
@example(LONG_DIGEST, "base32")
def test_cids_and_links(data, base):
    with contextlib.suppress(InvalidCidError):
        assert bytes(Cid.from_bytes(data)) == data
    with contextlib.suppress(InvalidCidError):
        assert bytes(Cid.parse(multibase.encode(data, base))) == data
    with contextlib.suppress(MalformedNodeError):
        unixfs.decode_dag_pb(pb_node(data))
    with contextlib.suppress(MalformedNodeError):
        dag.decode(cbor_link(data))


def test_links_with_any_other_hash_function():
    for code in set(HASHES) - {0x12}:
        with pytest.raises(MalformedNodeError):
            dag.decode(cbor_link(binary_cid(code, 32)))


@given(st.sampled_from(["Qm", *(base.code for base in multibase.table())]), st.text() | st.text("abdQ12-=ro"))
def test_cid_text(prefix, text):
    with contextlib.suppress(InvalidCidError):
        Cid.parse(prefix + text)


@given(mutations(file_root(), pb_node(bytes(LEAF), b"name") + b"\x0a\x02\x08\x01"))
@example(pb_node(bytes(LEAF), b"\xff") + b"\x0a\x02\x08\x01")
def test_unixfs_nodes(block):
    cid = Cid.of(Multicodec.DAG_PB, block)
    with contextlib.suppress(MalformedNodeError):
        unixfs.FileWalk(cid).feed(block)
    with contextlib.suppress(MalformedNodeError):
        assert all(isinstance(link.name, str) for link in unixfs.list_directory(cid, block))


@given(st.binary() | mutations(items.pack(ITEMS)))
def test_payloads(data):
    with contextlib.suppress(MalformedNodeError):
        dag.decode(data)
    with contextlib.suppress(MalformedSubmissionError):
        items.unpack(data)


def test_running_out_of_memory_does_not_make_a_node_malformed(monkeypatch):
    def exhausted(*_args, **_kwargs):
        raise MemoryError

    monkeypatch.setattr(Cid, "from_bytes", exhausted)
    with pytest.raises(MemoryError):
        dag.decode(cbor_link(bytes(LEAF)))


def test_binary_cids_avoid_the_slow_library(monkeypatch):
    monkeypatch.delattr("multiformats.CID")
    old = Cid(Multicodec.DAG_PB, LEAF.digest, 0)
    assert unixfs.decode_dag_pb(pb_node(bytes(old))).links[0].cid == old
    with pytest.raises(InvalidCidError):
        Cid.from_bytes(LONG_DIGEST)


def test_links_are_counted_before_they_are_decoded():
    assert len(unixfs.decode_dag_pb(pb_node(bytes(LEAF)) * 8192).links) > unixfs.MAX_DIRECTORY_BYTES // 34
    with pytest.raises(MalformedNodeError, match="8193 links"):
        unixfs.decode_dag_pb(pb_node(b"") * 8193)


def test_a_payload_may_not_hold_links():
    with pytest.raises(MalformedSubmissionError, match="byte strings"):
        items.unpack(dag.encode({"items": [LEAF]}))
