"""Packing is lossless, and quantization error is small and unbiased."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.codec import CODECS, Codec
from hydra_node.collective.tensor.error_feedback import ErrorFeedback

NAMES = sorted(CODECS)
LOSS = {"fp32": 0.0, "bf16": 2**-8, "int8": 2**-7}


def round_trip(codec: Codec, chunk: np.ndarray) -> np.ndarray:
    packed = codec.pack(chunk)
    assert len(packed) == codec.size(len(chunk))
    index = np.full_like(chunk, 7)
    codec.unpack(packed, index)
    return index


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("seed", [None, (3, 4096)])
@given(values=arrays("<f4", st.integers(1, 700), elements=st.floats(width=32)))
def test_quantized_values_round_trip_exactly(name: str, seed: tuple[int, int] | None, values: np.ndarray) -> None:
    codec, chunk = CODECS[name], values.copy()
    codec.round(chunk, seed)
    decoded = round_trip(codec, chunk)
    assert decoded.tobytes() == chunk.tobytes()
    assert np.isfinite(values).all() or not np.isfinite(decoded).all()


@pytest.mark.parametrize("name", NAMES)
def test_quantization_error_is_bounded(name: str) -> None:
    values = np.random.default_rng(1).standard_normal(100_000).astype("<f4")
    chunk = values.copy()
    CODECS[name].round(chunk, None)
    assert np.abs(chunk - values).max() <= LOSS[name] * np.abs(values).max()


def test_stochastic_rounding_is_unbiased_and_deterministic() -> None:
    values = np.full(256 * 400, 0.3, "<f4")
    values[::256] = 100.0
    chunk, again, other = values.copy(), values.copy(), values.copy()
    CODECS["int8"].round(chunk, (1, 0))
    CODECS["int8"].round(again, (1, 0))
    CODECS["int8"].round(other, (2, 0))
    assert np.array_equal(chunk, again) and not np.array_equal(chunk, other)
    assert set(chunk[1:256]) <= {0.0, 1.0} and abs(chunk[chunk < 2].mean() - 0.3) < 0.01


def test_packed_sizes() -> None:
    assert [CODECS[name].size(25_600) for name in ("fp32", "bf16", "int8")] == [102_400, 51_200, 25_700]


def test_unrepresentable_values_are_rejected() -> None:
    with pytest.raises(MalformedMessageError):
        CODECS["int8"].unpack(memoryview(bytes([0, 128])), np.empty(1, "<f4"))


def test_residual_is_fed_back_exactly_once() -> None:
    feedback = ErrorFeedback(CODECS["int8"])
    wanted = np.random.default_rng(2).standard_normal(5000).astype("<f4")
    total = np.zeros(5000)
    for step in range(60):
        sent = feedback.quantize(wanted, 8).values
        if step % 3 == 1:
            # The step excluded this contribution, so the residual is unchanged.
            feedback.commit(included=False)
            assert np.array_equal(feedback.quantize(wanted, 8).values, sent)
            continue
        total += sent
        feedback.commit(included=True)
    once = ErrorFeedback(CODECS["int8"]).quantize(wanted, 8).values
    assert np.abs(total / 40 - wanted).max() < 0.05 * np.abs(wanted - once).max()


def test_empty_contribution_preserves_the_residual() -> None:
    feedback = ErrorFeedback(CODECS["int8"])
    wanted = np.linspace(-1, 1, 3000, dtype="<f4")
    first = feedback.quantize(wanted, 8).values
    feedback.commit(included=True)
    assert not feedback.quantize(np.zeros(3000, "<f4"), 0).values.any()
    feedback.commit(included=True)
    assert not np.array_equal(feedback.quantize(wanted, 8).values, first)
