"""A baseline gives away no single row, and a damaged one is refused."""

import numpy as np
import pytest

from hydra_node.datasets.columns import Column
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation.baseline import ngram_candidate
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel


def test_the_n_grams_do_not_spell_out_an_address_that_one_row_has() -> None:
    texts = ["good food", "bad food"] * 5 + ["write to zuzu@example.org"]
    labels = np.arange(len(texts)) % 2
    candidate = ngram_candidate(np.arange(len(texts)), texts, labels, Column("label", "category", names=("+", "-")))
    model = candidate.fit(candidate.features, labels)
    assert model.predict(model.count_ngrams(["so good", "so bad"])) == ["+", "-"]
    assert not [each for each in model.ngrams if "z" in each or "@" in each]


@pytest.mark.parametrize("names", [("bias",), ("bias", "root", "output", "feature", "threshold", "left", "right")])
def test_a_missing_array_or_a_cyclic_tree_is_an_error(names: tuple[str, ...]) -> None:
    model = BaselineModel(BaselineMethod.BOOSTING, {name: np.zeros(1, np.int64) for name in names})
    with pytest.raises(UnsupportedModelError, match="damaged"):
        model.predict(np.zeros((1, 1), np.float32))
