"""Sums, digests, shards and clip factors."""

from itertools import pairwise

import numpy as np
import pytest
from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from hydra_node.allreduce.options import CLIP_SLACK
from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import hash_slice
from tests.support.allreduce.mean import weighted_mean


@given(st.integers(1, 300_000), st.integers(1, 40))
def test_shards_cover_a_vector_once_and_in_order(size: int, count: int) -> None:
    peers = tuple(f"p{index}" for index in range(count))
    layout = list(vectors.shards(size, peers).values())
    assert layout[0][0] == 0 and layout[-1][1] == size
    assert all(one[1] == two[0] for one, two in pairwise(layout))
    chunk = vectors.chunk_length(size)
    assert max(stop - start for start, stop in layout) <= (size // chunk // count + 2) * chunk


def test_digest_covers_length_and_chunk_hashes() -> None:
    vector = np.arange(3000, dtype="<f4")
    data = vector.tobytes()
    chunks = [blake3(data[at : at + 4096]).digest() for at in range(0, len(data), 4096)]
    wanted = blake3(
        b"hydra-vector/3" + (3000).to_bytes(8, "big") + b"".join(b"\0\0\0\x20" + c for c in chunks)
    ).digest()
    assert vectors.vector_digest(vector) == wanted


def test_pieces_are_hashed_once_for_all_owners() -> None:
    vector = np.random.default_rng(1).standard_normal(200_000).astype("<f4")
    whole = hash_slice(vector, len(vector))
    assert vectors.combine(len(vector), whole.digests) == vectors.vector_digest(vector)
    for start, stop in vectors.shards(len(vector), ("a", "b", "c")).values():
        own, again = whole.part(start, stop), hash_slice(vector[start:stop], len(vector))
        assert (own.digests, own.norms, own.chunk) == (again.digests, again.norms, again.chunk)
        assert sum(own.norms) == pytest.approx(float(np.square(vector[start:stop].astype(float)).sum()), rel=1e-5)


@given(st.lists(st.integers(0, 3), min_size=2, max_size=9), st.integers(0, 2**32), st.data())
def test_split_sum_is_bit_identical(samples: list[int], seed: int, data: st.DataObject) -> None:
    rng = np.random.default_rng(seed)
    parts = [(rng.integers(-1, 2, 50) * rng.standard_normal(50)).astype("<f4") for _ in samples]
    weights = vectors.weights(samples, [1.0] * len(samples))
    cut = data.draw(st.integers(0, len(samples)))
    half, whole = np.empty(50, "<f4"), np.empty(50, "<f4")
    vectors.sum_into(half, parts[:cut], weights[:cut])
    vectors.sum_into(whole, parts[cut:], weights[cut:], half)
    assert whole.tobytes() == weighted_mean(parts, samples, [1.0] * len(samples)).tobytes()


@given(st.lists(st.integers(0, 100), min_size=1, max_size=9), st.integers(0, 2**32))
def test_mean_matches_the_float64_reference(samples: list[int], seed: int) -> None:
    rng = np.random.default_rng(seed)
    parts = [rng.standard_normal(50).astype("<f4") for _ in samples]
    got = weighted_mean(parts, samples, [1.0] * len(samples))
    total = sum(samples)
    want = sum((p.astype(float) * n for p, n in zip(parts, samples, strict=True)), np.zeros(50)) / (total or 1)
    assert np.allclose(got, want, rtol=1e-6, atol=1e-7)


def test_honest_contributions_are_not_clipped() -> None:
    rng = np.random.default_rng(3)
    signal = rng.standard_normal(1000)
    for _ in range(50):
        samples = [int(count) for count in rng.integers(1, 200, 6)]
        norms = [float(np.linalg.norm(signal + rng.standard_normal(1000) * 3 / np.sqrt(n))) for n in samples]
        assert vectors.clip_factors(norms, samples, CLIP_SLACK) == (1.0,) * 6


def test_huge_contribution_is_clipped_to_its_radius() -> None:
    factors = vectors.clip_factors([1.0, 1.0, 1e9, 1.0], [16, 16, 16, 16], 1.5)
    assert factors == (1.0, 1.0, pytest.approx(1.5 / 1e9), 1.0)


@pytest.mark.parametrize("samples", [[8, 8], [1, 63], [63, 1], [8, 8, 0], [8, 8, 8], [60, 2, 2], [8] * 8], ids=str)
def test_one_trainer_is_bounded_and_cannot_shrink_the_others(samples: list[int]) -> None:
    honest = [1.0] * (len(samples) - 1)
    factors = vectors.clip_factors([1e9, *honest], samples, 1.5, max_norm=1.0)
    assert 1e9 * vectors.weights(samples, factors)[0] <= 1.5
    assert vectors.clip_factors([0.0, *honest], samples, 1.5, max_norm=1.0) == (1.0,) * len(samples)


def test_a_few_easy_samples_cannot_clip_most_of_the_batch() -> None:
    assert vectors.clip_factors([1.0, 1e-6, 1e-6], [62, 1, 1], 1.5, max_norm=1.0) == (1.0,) * 3
    assert vectors.clip_factors([1.0, 1e-6, 0.0], [50, 1, 49], 1.5, max_norm=1.0) == (1.0,) * 3


def test_squared_norm_detects_non_finite_values() -> None:
    for bad in (np.nan, np.inf, -np.inf):
        part = np.ones(10, dtype="<f4")
        part[3] = bad
        assert not np.isfinite(vectors.squared_norm(part))
    assert np.isfinite(vectors.squared_norm(np.full(10, np.finfo("<f4").max, dtype="<f4")))
