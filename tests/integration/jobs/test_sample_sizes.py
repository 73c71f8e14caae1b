"""A sponsor's dataset cannot make a batch much larger than trainers have counted."""

import numpy as np
import pytest

from hydra_node.compute.inputs import open_samples
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column
from hydra_node.datasets.errors import InvalidDataError
from tests.support.training.programs import mlp_program

NUMBERS = [Column(f"extra{index}", "number", "unused") for index in range(500)]


@pytest.mark.parametrize(
    ("unused", "values"),
    [
        ([Column("extra", "image", "unused")], {"extra": bytes(1 << 20)}),
        (NUMBERS, {column.name: 0.0 for column in NUMBERS}),
        ([], {"X": np.zeros(1 << 18, np.int32)}),
    ],
    ids=["large column", "many columns", "overlong input"],
)
def test_a_row_that_exceeds_its_sample_is_refused(ipfs, unused, values):
    columns = [Column("X", "tokens"), Column("y", "category", "label", names=("no", "yes")), *unused]
    row = {"X": np.arange(4), "y": 1} | values
    dataset = sharded.write(ipfs, columns, [row] * 2, license_name="none")
    with pytest.raises(InvalidDataError, match="only the values that are trained on"):
        open_samples(ipfs, mlp_program((4,), (3,), 2, dataset=str(dataset)))
