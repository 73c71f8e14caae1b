"""Workload outputs are validated on the member that produces them."""

from typing import Any

import numpy as np
import pytest

from hydra_node.allreduce.core.workload import Contribution
from hydra_node.allreduce.errors import InvalidContributionError, InvalidPlannedRangesError
from hydra_node.allreduce.runtime import validation
from hydra_node.batching.telemetry import Telemetry

VALUES = np.ones(3, np.float32)


@pytest.mark.parametrize(
    "vector", [[1.0, 2.0], np.ones(3), np.ones((3, 1), np.float32), np.ones(0, np.float32), None], ids=str
)
def test_vector_must_be_1d_float32(vector: Any) -> None:
    with pytest.raises(InvalidContributionError, match="contribution to step 4"):
        validation.validate_contribution(Contribution(vector, 1, Telemetry(1, 0.1)), 4)


@pytest.mark.parametrize("samples", [3.0, -1, None, "3"])
def test_sample_count_must_be_a_non_negative_integer(samples: Any) -> None:
    with pytest.raises(InvalidContributionError, match="samples"):
        validation.validate_contribution(Contribution(VALUES, samples, Telemetry(1, 0.1)), 4)


def test_attachment_is_bounded() -> None:
    with pytest.raises(InvalidContributionError, match="attachment of 65 bytes"):
        validation.validate_contribution(Contribution(VALUES, 1, Telemetry(1, 0.1), bytes(65)), 4)


def test_numpy_integers_are_accepted() -> None:
    counted: Any = np.int64(3)
    given = validation.validate_contribution(Contribution(VALUES, counted, Telemetry(counted, 0.1)), 4)
    assert type(given.samples) is type(given.telemetry.samples) is int
    planned = validation.validate_plan({"a": ((counted, counted + 1),)}, 4)
    assert planned == {"a": ((3, 4),)} and type(planned["a"][0][0]) is int


def test_plan_bounds_must_be_integers() -> None:
    halves: Any = {"a": ((0, 5 / 2),)}
    with pytest.raises(InvalidPlannedRangesError, match="plan of step 4"):
        validation.validate_plan(halves, 4)
