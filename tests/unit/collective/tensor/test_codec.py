"""Codecs: what travels comes back bit by bit, and what is lost is small and without bias."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from hydra_node.collective.errors import MalformedMessageError
from hydra_node.collective.tensor.codec import CODECS, Codec
from hydra_node.collective.tensor.error_feedback import Feedback

NAMES = sorted(CODECS)
LOSS = {"fp32": 0.0, "bf16": 2**-8, "int8": 2**-7}


def over_the_wire(codec: Codec, chunk: np.ndarray) -> np.ndarray:
    packed = codec.pack(chunk)
    assert len(packed) == codec.size(len(chunk))
    place = np.full_like(chunk, 7)
    codec.unpack(packed, place)
    return place


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("seed", [None, (3, 4096)])
@given(numbers=arrays("<f4", st.integers(1, 700), elements=st.floats(width=32)))
def test_numbers_on_the_grid_come_back_bit_by_bit(name: str, seed: tuple[int, int] | None, numbers: np.ndarray) -> None:
    codec, chunk = CODECS[name], numbers.copy()
    codec.round(chunk, seed)
    back = over_the_wire(codec, chunk)
    assert back.tobytes() == chunk.tobytes()
    assert np.isfinite(numbers).all() or not np.isfinite(back).all()


@pytest.mark.parametrize("name", NAMES)
def test_rounding_loses_little(name: str) -> None:
    numbers = np.random.default_rng(1).standard_normal(100_000).astype("<f4")
    chunk = numbers.copy()
    CODECS[name].round(chunk, None)
    assert np.abs(chunk - numbers).max() <= LOSS[name] * np.abs(numbers).max()


def test_seeded_rounding_has_no_bias_and_is_the_same_everywhere() -> None:
    numbers = np.full(256 * 400, 0.3, "<f4")
    numbers[::256] = 100.0
    chunk, again, other = numbers.copy(), numbers.copy(), numbers.copy()
    CODECS["int8"].round(chunk, (1, 0))
    CODECS["int8"].round(again, (1, 0))
    CODECS["int8"].round(other, (2, 0))
    assert np.array_equal(chunk, again) and not np.array_equal(chunk, other)
    assert set(chunk[1:256]) <= {0.0, 1.0} and abs(chunk[chunk < 2].mean() - 0.3) < 0.01


def test_the_short_forms_are_short() -> None:
    assert [CODECS[name].size(25_600) for name in ("fp32", "bf16", "int8")] == [102_400, 51_200, 25_700]


def test_numbers_beside_the_grid_are_refused() -> None:
    with pytest.raises(MalformedMessageError):
        CODECS["int8"].unpack(memoryview(bytes([0, 128])), np.empty(1, "<f4"))


def test_what_rounding_took_is_sent_later_and_only_once() -> None:
    feedback = Feedback(CODECS["int8"])
    wanted = np.random.default_rng(2).standard_normal(5000).astype("<f4")
    total = np.zeros(5000)
    for step in range(60):
        sent = feedback.rounded(wanted, 8).numbers
        if step % 3 == 1:
            # this step went on without it, so the same errors are there for the next one
            feedback.settle(counted=False)
            assert np.array_equal(feedback.rounded(wanted, 8).numbers, sent)
            continue
        total += sent
        feedback.settle(counted=True)
    once = Feedback(CODECS["int8"]).rounded(wanted, 8).numbers
    assert np.abs(total / 40 - wanted).max() < 0.05 * np.abs(wanted - once).max()


def test_a_contribution_without_samples_carries_no_errors_away() -> None:
    feedback = Feedback(CODECS["int8"])
    wanted = np.linspace(-1, 1, 3000, dtype="<f4")
    first = feedback.rounded(wanted, 8).numbers
    feedback.settle(counted=True)
    assert not feedback.rounded(np.zeros(3000, "<f4"), 0).numbers.any()
    feedback.settle(counted=True)
    assert not np.array_equal(feedback.rounded(wanted, 8).numbers, first)
