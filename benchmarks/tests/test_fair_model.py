"""Bought data helps the weakest group, and the scorer's selection helps it more than accepting everything."""

import pytest

from benchmarks import fair_model
from harness.lots import Corpus
from hydra_node.protocol.scoring_models.catalog import Models
from tests.support.validator.digits_campaign import SCHEMA, digits, items


@pytest.mark.slow
def test_the_weakest_digit_gains() -> None:
    rows = fair_model.run(Corpus("digits", SCHEMA, items(*digits())), Models(), range(1, 4))
    mixed, lazy = (
        {row["contender"]: row["mean"] for row in rows if row["metric"] == each} for each in fair_model.METRICS
    )
    assert mixed["reference"] < mixed["everything"] <= mixed["open"]
    assert lazy["open"] >= (lazy["everything"] + lazy["honest"]) / 2
    assert mixed["invited"] >= mixed["honest"] - 0.03
