"""Items of a class that the reference lacks earn more, within a limit."""

from __future__ import annotations

import numpy as np

from hydra_validator.scoring.groups import Groups
from hydra_validator.scoring.rows import Rows
from hydra_validator.scoring.rule import RULE


def rows(labels: list[int]) -> Rows:
    return Rows(np.zeros((len(labels), 1), np.int8), np.array(labels), np.arange(len(labels)))


def test_the_rarer_the_class_the_higher_the_pay() -> None:
    groups = Groups.fit(rows([0] * 60 + [1] * 39 + [2]), 3)
    common, fair, rare = groups.worth(np.full(3, RULE.buckets), np.array([0, 1, 2])).tolist()
    assert common == fair < rare <= RULE.buckets
    assert rare <= common * (100 + RULE.bonus) / 100 + 1


def test_a_worthless_item_stays_worthless_in_any_class() -> None:
    assert not Groups.fit(rows([0] * 50), 2).worth(np.zeros(2, np.int64), np.array([0, 1])).any()
