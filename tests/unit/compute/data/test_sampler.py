"""The sampler yields a deterministic, seekable permutation per epoch."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from hydra_node.compute.data.sampler import InvalidPositionError, Sampler


@settings(max_examples=60, deadline=None)
@given(st.integers(0, 2**63 - 1), st.integers(1, 3000), st.integers(0, 5))
def test_each_epoch_is_a_permutation(seed: int, size: int, epoch: int) -> None:
    indices = Sampler(seed, size).indices(epoch * size, (epoch + 1) * size)
    assert sorted(indices.tolist()) == list(range(size))


@settings(max_examples=30, deadline=None)
@given(st.integers(1, 60), st.integers(0, 200), st.integers(0, 90))
def test_range_lookup_matches_single_lookups(size: int, start: int, length: int) -> None:
    sampler = Sampler(7, size)
    indices = sampler.indices(start, start + length)
    assert indices.tolist() == [sampler.indices(p, p + 1)[0] for p in range(start, start + length)]


def test_a_small_dataset_has_the_order_that_single_lookups_give(monkeypatch) -> None:
    tabulated = Sampler(3, 1092).indices(1000, 2300).tolist()
    monkeypatch.setattr("hydra_node.compute.data.sampler._MAX_TABULATED", 0)
    assert Sampler(3, 1092).indices(1000, 2300).tolist() == tabulated


def test_epochs_and_seeds_differ() -> None:
    sampler = Sampler(1, 1000)
    first, second, other = sampler.indices(0, 1000), sampler.indices(1000, 2000), Sampler(2, 1000).indices(0, 1000)
    assert (first != second).mean() > 0.95
    assert (first != other).mean() > 0.95


def test_indices_are_uncorrelated_with_positions() -> None:
    size = 10_000
    indices = Sampler(3, size).indices(0, size)
    assert abs(np.corrcoef(np.arange(size), indices)[0, 1]) < 0.05
    assert abs(indices[: size // 10].mean() / size - 0.5) < 0.03


def test_billion_sample_dataset_is_not_materialized() -> None:
    sampler = Sampler(5, 10**9)
    indices = sampler.indices(7 * 10**9 - 2, 7 * 10**9 + 2)
    assert len(set(indices.tolist())) == 4
    assert indices.min() >= 0
    assert indices.max() < 10**9


def test_order_is_stable_across_versions() -> None:
    assert Sampler(42, 10).indices(0, 20).tolist() == [8, 2, 9, 5, 7, 4, 3, 6, 1, 0, 8, 3, 1, 7, 9, 5, 0, 6, 4, 2]


@pytest.mark.parametrize(("start", "stop"), [(-1, 2), (3, 2)])
def test_rejects_invalid_range(start: int, stop: int) -> None:
    with pytest.raises(InvalidPositionError):
        Sampler(1, 10).indices(start, stop)


def test_rejects_empty_dataset() -> None:
    with pytest.raises(InvalidPositionError):
        Sampler(1, 0)
