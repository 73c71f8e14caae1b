"""A spec cannot set a tolerance that slashes honest trainers or accepts anything."""

import pytest

from hydra_node.training.config.spec import MIN_TOLERANCE, InvalidSpecError, parse
from tests.support.validator.training_round import spec


def test_the_default_is_the_minimum_and_is_published() -> None:
    assert parse(spec().canonical_bytes()).tolerance == MIN_TOLERANCE


@pytest.mark.parametrize(("accept", "reject"), [(1e-9, 1e-3), (1e-4, 5e-4), (1e-2, 1e-2), (1e-2, 2.0)])
def test_unsafe_tolerances_are_rejected(accept: float, reject: float) -> None:
    with pytest.raises(InvalidSpecError, match="tolerance"):
        spec(tolerance={"accept": accept, "reject": reject})
