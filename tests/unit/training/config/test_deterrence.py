"""Terms under which cheating does not pay, and the table that says so."""

from __future__ import annotations

import numpy as np
import pytest

from hydra_node.training.config import deterrence
from tests.support.paths import ROOT

PAGE = ROOT / "docs/explanation/threat-model.md"


def test_the_table_in_the_threat_model_is_what_the_formulas_give() -> None:
    for rate in (0.01, 0.02, 0.04, 0.1, 0.3):
        penalty = (1 - rate) / rate
        caught = deterrence.contributions_until_caught(rate)
        rounds = deterrence.rounds_until_caught(rate, false_per_round=10)
        assert f"| {rate:g} | {penalty:.2g} | {caught} | {rounds} |" in PAGE.read_text()
        assert deterrence.required_rate(1, penalty) == pytest.approx(rate)


@pytest.mark.parametrize("false_per_round", [1, 3, 10])
def test_no_way_to_spread_false_work_gains_more_than_the_formula_says(false_per_round: int) -> None:
    rate, penalty, rng = 0.1, 9.0, np.random.default_rng(1)
    undrawn_rounds = rng.geometric(1 - (1 - rate) ** false_per_round, 20_000) - 1
    profit = undrawn_rounds.mean() * false_per_round - penalty
    assert profit <= deterrence.expected_profit(1, penalty, rate) + 0.3
    assert deterrence.expected_profit(1, penalty, rate) == pytest.approx(0)


def test_terms_that_do_not_deter_are_refused() -> None:
    deterrence.check(rate_per_sample=15, global_batch=128, penalty=100_000, audit_rate=0.02)  # as `job create` does
    with pytest.raises(deterrence.InsufficientDeterrenceError, match="false work pays"):
        deterrence.check(rate_per_sample=2, global_batch=128, penalty=2000, audit_rate=0.04)
    deterrence.check(rate_per_sample=2, global_batch=128, penalty=0, audit_rate=0.0)
