"""Deterrence formulas and their table in the threat model."""

from __future__ import annotations

import numpy as np
import pytest

from hydra_node.training.config import deterrence
from tests.support.paths import ROOT

PAGE = ROOT / "docs/explanation/threat-model.md"


def test_threat_model_table_matches_formulas() -> None:
    for rate in (0.01, 0.02, 0.04, 0.1, 0.3):
        penalty = (1 - rate) / rate
        caught = deterrence.contributions_until_caught(rate)
        rounds = deterrence.rounds_until_caught(rate, false_per_round=10)
        assert f"| {rate:g} | {penalty:.2g} | {caught} | {rounds} |" in PAGE.read_text()
        assert deterrence.required_rate(1, penalty) == pytest.approx(rate)


@pytest.mark.parametrize("false_per_round", [1, 3, 10])
def test_expected_profit_bounds_any_cheating_frequency(false_per_round: int) -> None:
    rate, penalty, rng = 0.1, 9.0, np.random.default_rng(1)
    undrawn_rounds = rng.geometric(1 - (1 - rate) ** false_per_round, 20_000) - 1
    profit = undrawn_rounds.mean() * false_per_round - penalty
    assert profit <= deterrence.expected_profit(1, penalty, rate) + 0.3
    assert deterrence.expected_profit(1, penalty, rate) == pytest.approx(0)


def test_rejects_terms_that_make_cheating_profitable() -> None:
    deterrence.check(rate_per_sample=15, global_batch=128, penalty=100_000, audit_rate=0.02)  # as `job create` does
    with pytest.raises(deterrence.InsufficientDeterrenceError, match="cheating is profitable"):
        deterrence.check(rate_per_sample=2, global_batch=128, penalty=2000, audit_rate=0.04)
    deterrence.check(rate_per_sample=2, global_batch=128, penalty=0, audit_rate=0.0)
