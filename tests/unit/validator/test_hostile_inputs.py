"""Decoding what strangers send takes time and memory in proportion to its size."""

import json
import tracemalloc

import pytest

from hydra_node.compute import pretrained
from hydra_node.errors import UnsupportedModelError
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag

SIZE = 200_000
LONG = b"\x7a" + SIZE.to_bytes(4) + bytes(SIZE)
KEYS = b"".join(b"\x79\x03\xe8" + b"%03d" % n + bytes(997) + b"\0" for n in reversed(range(200)))
COLLIDING = 2**61 - 1  # its multiples have the same hash


@pytest.mark.parametrize("depth", [dag.MAX_DEPTH - 2, 440])
@pytest.mark.parametrize(
    "value",
    [
        b"\xa2" + (LONG + b"\0") * 2,
        b"\xb8\xc8" + KEYS,
        LONG[:-1] + b"\xff",
        b"\xd8\x2a\x5a" + LONG[1:],
        b"\xd8\x2a" + LONG,
        b"\x5b" + b"\x7f" * 8 + bytes(SIZE),
    ],
    ids=["repeated key", "unsorted keys", "invalid UTF-8", "invalid link", "text as a link", "truncated"],
)
def test_invalid_cbor_is_not_amplified(depth: int, value: bytes) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(MalformedNodeError):
            dag.decode(b"\x81" * depth + value)
        assert tracemalloc.get_traced_memory()[1] < 20 * SIZE
    finally:
        tracemalloc.stop()


def test_colliding_labels_of_a_model_are_rejected_before_they_are_hashed() -> None:
    with pytest.raises(UnsupportedModelError, match="id2label"):
        pretrained.parse_config(json.dumps({"model_type": "bert", "id2label": {COLLIDING: "x"}}).encode())
