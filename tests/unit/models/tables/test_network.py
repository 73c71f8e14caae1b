"""The network for a table, and the encoding that is fitted for it."""

import numpy as np
import pytest
import torch

from hydra_node.models.tables.network import build_table_network
from hydra_node.models.tables.trees import TreeColumns, fit_trees


def test_the_encoding_finds_the_threshold_that_matters() -> None:
    random = np.random.default_rng(0)
    numbers = random.lognormal(sigma=2, size=(120, 3))
    # The category is last here and first for the trees, so a mix-up of their numbering would show.
    features = np.hstack([numbers, np.eye(3)[random.integers(3, size=120)]], dtype=np.float32)
    labels = (features[:, 1] > 2).astype(int)
    network, _ = build_table_network(features, labels, [range(3, 6)], outputs=2, rows=120)
    encoding = network.encoding
    assert encoding.threshold_features[0] == encoding.bin_features[0] == 1
    assert encoding.thresholds[0] == pytest.approx(2, abs=0.3)
    assert encoding.bin_features.max() == 5


@pytest.mark.parametrize(("labels", "outputs"), [([0], 2), ([0, 2], 3), ([7.5, 7.5], 1), ([1.0, 2.0], 1)])
def test_constant_columns_and_extreme_values_give_finite_outputs(labels: list[float], outputs: int) -> None:
    features = np.zeros((len(labels), 3), np.float32)
    network, _ = build_table_network(features, np.array(labels), [range(2)], outputs=outputs, rows=len(labels))
    assert network(torch.tensor([[0, 1, 3e38], [0, 0, -3e38]])).isfinite().all()


def test_a_column_may_have_more_categories_than_trees_allow() -> None:
    features = np.eye(400, dtype=np.float32)
    assert fit_trees(features, np.arange(400) % 2, TreeColumns.of(features, [range(400)]))


def test_no_trees_are_fitted_if_one_round_would_take_long() -> None:
    features = np.zeros((1000, 100), np.float32)
    assert fit_trees(features, np.arange(1000), TreeColumns.of(features, [])) is None
