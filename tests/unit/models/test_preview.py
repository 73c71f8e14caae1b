"""A sponsor can tell whether its model beats what is free."""

import numpy as np
from hydra_node.models.preview import score_preview


def test_a_loss_to_the_baseline_is_named_but_not_a_tie_or_a_score_on_other_samples() -> None:
    preview = score_preview(np.array([0, 1, 1]), np.zeros((3, 2)), np.array([0, 1, 0]), "trees", 30)
    assert "33.3% before training, and 66.7%" in preview.describe() and "largely chance" in preview.describe()
    assert "beats" in preview.compare({"samples": 3, "accuracy": 0.33333})
    assert "beats" not in preview.compare({"samples": 3, "accuracy": 0.66666})
    assert "beats" not in preview.compare({"samples": 4, "accuracy": 0.25})


def test_an_error_is_in_the_unit_of_the_label() -> None:
    prices = np.array([300_000.0, 500_000.0])
    preview = score_preview(prices, np.full((2, 1), 400_000.0), prices + 25_000, "trees", 30)
    assert "100,000 before training, and 25,000" in preview.describe()
    assert "beats" in preview.compare({"samples": 2, "rmse": 26_000})
    assert "beats" not in preview.compare({"samples": 2, "rmse": 24_000})
