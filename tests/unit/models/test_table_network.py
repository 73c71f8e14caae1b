"""The network for a table, and the encoding that is fitted for it."""

import numpy as np
import pytest
import torch

from hydra_node.models.builtin import build_table_network


def test_an_amount_that_is_mostly_zero_gets_several_bins_and_a_category_gets_one() -> None:
    amounts = np.where(np.arange(400) % 20, 0, np.arange(400))
    features = np.column_stack([amounts, np.arange(400) % 2]).astype(np.float32)
    encoding = build_table_network(features, amounts > 200, outputs=2, rows=400).encoding
    assert encoding.bin_features.tolist() == [0] * 8 + [1]


@pytest.mark.parametrize(("labels", "outputs"), [([0], 2), ([0, 2], 3), ([7.5, 7.5], 1), ([1.0, 2.0], 1)])
def test_constant_columns_and_extreme_values_give_finite_outputs(labels: list[float], outputs: int) -> None:
    features = np.zeros((len(labels), 3), np.float32)
    network = build_table_network(features, np.array(labels), outputs=outputs, rows=len(labels))
    assert network(torch.tensor([[0, 1, 3e38], [0, 0, -3e38]])).isfinite().all()
