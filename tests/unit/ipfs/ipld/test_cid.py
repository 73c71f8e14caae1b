import gc
import hashlib
import weakref

import multiformats
import pytest
from multiformats import multihash

from hydra_node.ipfs.errors import CorruptBlockError, InvalidCidError
from hydra_node.ipfs.ipld.cid import Cid, Multicodec

HELLO_V1 = "bafkreifzjut3te2nhyekklss27nh3k72ysco7y32koao5eei66wof36n5e"  # "hello world", one raw leaf
HELLO_V0 = "Qmf412jQZiuVUtdgnB36FXFX7xg5V6KEbSJ4dpQuhkLyfD"  # the same, as `ipfs add` without options


def test_raw_block_cid_matches_ipfs():
    cid = Cid.of(Multicodec.RAW, b"hello world")
    assert str(cid) == HELLO_V1
    assert Cid.parse(HELLO_V1) == cid


@pytest.mark.parametrize("text", [HELLO_V1, HELLO_V0])
def test_text_and_bytes_round_trip(text):
    cid = Cid.parse(text)
    assert str(cid) == text
    assert Cid.from_bytes(bytes(cid)) == cid


def test_other_multibases_parse_to_the_same_cid():
    base58 = "zb2rhj7crUKTQYRGCRATFaQ6YFLTde2YzdqbbhAASkL9uRDXn"
    assert str(Cid.parse(base58)) == HELLO_V1


def test_verify_detects_corruption():
    cid = Cid.of(Multicodec.RAW, b"right")
    cid.verify(b"right")
    with pytest.raises(CorruptBlockError):
        cid.verify(b"wrong")


@pytest.mark.parametrize(
    "text",
    [
        "",
        "b",
        "Qm",
        "zzzz",
        "hello",
        "\x00",
        "é" * 50,
        HELLO_V1[:-1],
        HELLO_V1 + "a",
        "x" * 10_000,
        HELLO_V0[:-2],
    ],
)
def test_invalid_cids_are_rejected(text):
    with pytest.raises(InvalidCidError):
        Cid.parse(text)


def test_other_hash_functions_and_codecs_are_rejected():
    sha512 = bytes((1, 0x55, 0x13, 64)) + hashlib.sha512(b"x").digest()
    git = bytes((1, 0x78, 0x12, 32)) + hashlib.sha256(b"x").digest()
    identity = bytes((1, 0x55, 0x00, 1)) + b"x"
    for data in (sha512, git, identity, b"\x01\x55\x12\x20short"):
        with pytest.raises(InvalidCidError):
            Cid.from_bytes(data)


@pytest.mark.parametrize("codec", Multicodec)
def test_fast_path_matches_multiformats(codec):
    cid = Cid.of(codec, b"a block")
    assert str(Cid.from_bytes(bytes(cid))) == multiformats.CID.decode(bytes(cid)).encode("base32")
    for wrong in (bytes(cid)[:-1], bytes(cid) + b"\0", bytes(cid)[:4]):
        with pytest.raises(InvalidCidError):
            Cid.from_bytes(wrong)


def test_hash_function_is_not_garbage_collected():
    looked_up = weakref.ref(multihash.get("sha2-256"))
    gc.collect()
    assert looked_up() is not None
