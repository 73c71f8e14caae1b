"""A few extreme numbers are told from a long tail."""

import numpy as np
import pytest

from hydra_node.models.extreme_numbers import beyond_gap

RANDOM = np.random.default_rng(0)


@pytest.mark.parametrize("usual", [RANDOM.uniform(0, 200, 300), RANDOM.integers(1, 6, 40), RANDOM.integers(0, 2, 40)])
@pytest.mark.parametrize("odd", [[], [1e12], [-1e300], [1e12, 1e6], [999_999, 999_999]])
def test_the_odd_values_are_found(usual, odd):
    values = np.array([*odd, np.nan, *usual], np.float64)
    assert beyond_gap(values, 100).tolist() == list(range(len(odd)))


@pytest.mark.parametrize(
    "values",
    [
        RANDOM.lognormal(0, 3, 100_000),
        RANDOM.pareto(1.2, 100_000),
        [0] * 1000 + [0.5, 200, 300, 9000],
        [*range(60), *range(10**6, 10**6 + 40)],
        [1, 2, 3, 5000],
        [7] * 50,
        [np.nan],
    ],
    ids=["lognormal", "Pareto", "rare claims", "two kinds", "few rows", "constant", "missing"],
)
def test_real_tails_stay(values):
    assert not len(beyond_gap(np.array(values, np.float64), 100))
