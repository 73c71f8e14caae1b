"""A damaged baseline is refused."""

import numpy as np
import pytest

from hydra_node.errors import UnsupportedModelError
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel


@pytest.mark.parametrize("names", [("bias",), ("bias", "root", "output", "feature", "threshold", "left", "right")])
def test_a_missing_array_or_a_cyclic_tree_is_an_error(names: tuple[str, ...]) -> None:
    model = BaselineModel(BaselineMethod.BOOSTING, {name: np.zeros(1, np.int64) for name in names})
    with pytest.raises(UnsupportedModelError, match="damaged"):
        model.predict(np.zeros((1, 1), np.float32))
