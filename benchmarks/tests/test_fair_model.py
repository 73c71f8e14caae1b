"""Bought data helps the weakest group, and the scorer's selection helps it more than accepting everything."""

from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import load_digits

from benchmarks import fair_model
from harness.lots import Corpus
from hydra_node.protocol.scoring_models.catalog import ScoringModels


@pytest.mark.slow
def test_the_weakest_digit_gains(tmp_path: Path) -> None:
    digits, path = load_digits(), tmp_path / "digits.npz"
    np.savez(path, X=digits.images.astype(np.uint8), y=digits.target)
    rows = fair_model.run(Corpus.read(path), ScoringModels(), range(1, 4))
    mixed, lazy = (
        {row["contender"]: row["mean"] for row in rows if row["metric"] == each} for each in fair_model.METRICS
    )
    assert mixed["reference"] < mixed["everything"] <= mixed["open"]
    assert lazy["open"] >= (lazy["everything"] + lazy["honest"]) / 2
    assert mixed["invited"] >= mixed["honest"] - 0.03
    assert mixed["reviewed"] >= mixed["honest"] - 0.03
    marked = {row["contender"]: row["mean"] for row in rows if row["metric"] == "marked"}
    assert (marked["honest"], marked["cheat"]) == (0, 1)
