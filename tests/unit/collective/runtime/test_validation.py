"""What a workload answers is checked where it is made: nobody else could say whose mistake it was."""

from typing import Any

import numpy as np
import pytest

from hydra_node.batching.telemetry import Telemetry
from hydra_node.collective.errors import InvalidContributionError, InvalidPlannedRangesError
from hydra_node.collective.protocol.workload import Contribution
from hydra_node.collective.runtime import validation

NUMBERS = np.ones(3, np.float32)


@pytest.mark.parametrize(
    "vector", [[1.0, 2.0], np.ones(3), np.ones((3, 1), np.float32), np.ones(0, np.float32), None], ids=str
)
def test_a_vector_must_be_one_dimension_of_float32(vector: Any) -> None:
    with pytest.raises(InvalidContributionError, match="contribution to step 4"):
        validation.contribution(Contribution(vector, 1, Telemetry(1, 0.1)), 4)


@pytest.mark.parametrize("samples", [3.0, -1, None, "3"])
def test_samples_must_be_counted(samples: Any) -> None:
    with pytest.raises(InvalidContributionError, match="samples"):
        validation.contribution(Contribution(NUMBERS, samples, Telemetry(1, 0.1)), 4)


def test_counts_of_numpy_are_as_good_as_others() -> None:
    counted: Any = np.int64(3)
    given = validation.contribution(Contribution(NUMBERS, counted, Telemetry(counted, 0.1)), 4)
    assert type(given.samples) is type(given.telemetry.samples) is int
    planned = validation.plan({"a": ((counted, counted + 1),)}, 4)
    assert planned == {"a": ((3, 4),)} and type(planned["a"][0][0]) is int


def test_a_plan_has_whole_numbers() -> None:
    halves: Any = {"a": ((0, 5 / 2),)}
    with pytest.raises(InvalidPlannedRangesError, match="plan of step 4"):
        validation.plan(halves, 4)
