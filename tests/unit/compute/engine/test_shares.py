"""Invalid plans are detectable from the log alone."""

import pytest

from hydra_node.compute.data.sampler_state import InvalidPlanError
from hydra_node.compute.engine.shares import SamplerPlanValidator

QUEUE = SamplerPlanValidator(size=10, lookahead=8)


def test_assigned_positions_cannot_be_reassigned() -> None:
    then = QUEUE.after({"a": ((0, 4),), "b": ((4, 8),)}, ("a", "b"))
    assert then.size == QUEUE.size
    then.after({"a": ((8, 16),)}, ())
    for ranges in ((4, 12),), ((8, 17),), ((8, 12), (11, 13)), ((12, 8),):
        with pytest.raises(InvalidPlanError):
            then.after({"a": ranges}, ())
