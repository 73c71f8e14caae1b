"""Packing is lossless, and quantization is unbiased."""

import contextlib

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from hydra_node.allreduce.errors import MalformedMessageError
from hydra_node.allreduce.tensor.codec import CODECS, VectorFormat, count_packed, pack, quantize, rounding_key
from hydra_node.allreduce.tensor.vectors import SCALE_BLOCK, chunk_length

LEVELS = {"int8": 127, "int4": 7}
NORMAL = np.random.default_rng(1).standard_normal(100_000).astype("<f4")
quantize(NORMAL[:1], CODECS["int8"], 0)  # compiles the loops, outside the deadline of an example


@pytest.mark.parametrize("name", CODECS)
@given(values=arrays("<f4", st.integers(1, 1100), elements=st.floats(width=32)))
def test_quantized_values_round_trip_exactly(name: str, values: np.ndarray) -> None:
    vectors = VectorFormat(len(values), CODECS[name])
    quantized = quantize(values, vectors.codec, 3)
    assert vectors.unpack(vectors.pack(quantized)).tobytes() == quantized.tobytes()
    assert quantize(quantized, vectors.codec, 4).tobytes() == quantized.tobytes()
    assert np.isfinite(values).all() == np.isfinite(quantized).all()


@pytest.mark.parametrize("name", LEVELS)
@given(scale=st.integers(0, 0xFFFF) | st.sampled_from([0, 1, 0x7F7F, 0x7F80, 0x7FC1, 0x8000]), data=st.data())
def test_whatever_is_unpacked_can_be_packed_again(name: str, scale: int, data: st.DataObject) -> None:
    vectors = VectorFormat(2, CODECS[name])
    codes = st.sampled_from([0, 0x77, 0x7E, 127, 254, 255]) | st.integers(0, 255)
    packed = scale.to_bytes(2, "little") + bytes(data.draw(codes) for _ in range(vectors.width - 2))
    with contextlib.suppress(MalformedMessageError):
        values = vectors.unpack(packed)
        assert bytes(vectors.unpack(vectors.pack(values))) == bytes(values)
        assert quantize(values, vectors.codec, 0).tobytes() == values.tobytes()


@pytest.mark.parametrize("packed", [b"\x80\x3f\x78", b"\x80\x3f\x7f", b"\x80\xbf\x7e", b"\x7f\x7f\x7e", b"\0\0\x70"])
def test_invalid_blocks_are_rejected(packed: bytes) -> None:
    with pytest.raises(MalformedMessageError):
        VectorFormat(2, CODECS["int4"]).unpack(packed)


@pytest.mark.parametrize("size", [1, 1023, 1024, 1025, 2047, 64 * 1031, 64 * 1031 - 1])
def test_the_length_of_every_4_bit_shard_is_recovered(size: int) -> None:
    codec, chunk, values = CODECS["int4"], chunk_length(size), np.zeros(size, "<f4")
    for start in range(0, size, chunk):
        for shard in (values[start:start], values[start : start + chunk], values[start:]):
            assert count_packed(len(pack(shard, size, codec)), start, size, codec) == len(shard)


@pytest.mark.parametrize("name", LEVELS)
def test_quantization_error_is_below_one_level(name: str) -> None:
    assert np.abs(quantize(NORMAL, CODECS[name], 0) - NORMAL).max() <= np.abs(NORMAL).max() / LEVELS[name]


def test_rounding_is_unbiased_deterministic_and_independent_between_vectors() -> None:
    values = np.full(64 * 16 * SCALE_BLOCK, 0.3, "<f4")
    values[::SCALE_BLOCK] = 7.0
    keys = [rounding_key(1), rounding_key(2), rounding_key(1, [(0, 5)]), rounding_key(1, [(5, 9)])]
    rounded = np.array([quantize(values, CODECS["int4"], key)[values < 1] for key in keys])
    assert np.array_equal(rounded[0], quantize(values, CODECS["int4"], keys[0])[values < 1])
    assert set(rounded[0]) == {0.0, 1.0} and abs(rounded.mean() - 0.3) < 0.005
    assert np.abs(np.corrcoef(rounded) - np.eye(4)).max() < 0.02


def test_packed_sizes() -> None:
    assert [CODECS[name].size(25_600) for name in ("fp32", "int8", "int4")] == [102_400, 26_000, 13_200]
