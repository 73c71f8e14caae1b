"""Members can tell from the log alone what a trainer could not apply."""

import pytest

from hydra_node.training.api.loop import START, Start
from hydra_node.training.data.sampler_state import InvalidPlanError
from hydra_node.training.engine.planner import Queue

QUEUE = Queue(size=10, ahead=8)


def test_what_was_given_out_is_not_given_out_again() -> None:
    then = QUEUE.after({"a": ((0, 4),), "b": ((4, 8),)}, ("a", "b"))
    assert then.size == QUEUE.size
    then.after({"a": ((8, 16),)}, ())
    for ranges in ((4, 12),), ((8, 17),), ((8, 12), (11, 13)), ((12, 8),):
        with pytest.raises(InvalidPlanError):
            then.after({"a": ranges}, ())


def test_no_samples_are_given_out_before_the_start() -> None:
    start = Start(10, QUEUE)
    assert start.after({"a": START, "b": ()}, ("a", "b")) is QUEUE
    with pytest.raises(InvalidPlanError):
        start.after({"a": ((0, 8),)}, ())
