"""A swarm gets no credit for the time in which one machine goes on to a better model."""

import pytest

from benchmarks.support.lone_trainer import Progress, seconds_to_reach

CURVE = [Progress(0, 0.0, 4.0), Progress(100, 10.0, 2.0), Progress(200, 20.0, 3.5), Progress(300, 30.0, 1.0)]


@pytest.mark.parametrize(("loss", "seconds"), [(5.0, 0.0), (3.0, 5.0), (1.5, 28.0), (0.1, 30.0)])
def test_time_ends_when_the_loss_is_first_reached(loss: float, seconds: float) -> None:
    assert seconds_to_reach(CURVE, loss) == pytest.approx(seconds)
