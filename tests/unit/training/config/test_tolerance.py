"""A spec cannot set a tolerance that slashes honest trainers or accepts anything."""

import pytest

from hydra_node.training.config.spec import MIN_TOLERANCE, InvalidSpecError, parse
from tests.support.validator.training_round import spec


@pytest.mark.parametrize("precision", MIN_TOLERANCE)
def test_the_default_follows_the_precision_and_is_published(precision: str) -> None:
    assert parse(spec(precision=precision).canonical_bytes()).tolerance == MIN_TOLERANCE[precision]


@pytest.mark.parametrize(
    ("precision", "accept", "reject"),
    [("fp32", 1e-9, 1e-3), ("fp32", 1e-4, 5e-4), ("fp32", 1e-2, 1e-2), ("fp32", 1e-2, 2.0), ("bf16", 1e-4, 1e-3)],
)
def test_unsafe_tolerances_are_rejected(precision: str, accept: float, reject: float) -> None:
    with pytest.raises(InvalidSpecError, match="tolerance"):
        spec(precision=precision, tolerance={"accept": accept, "reject": reject})
