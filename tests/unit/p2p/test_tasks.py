import sys

import pytest

from hydra_node.p2p import tasks


@pytest.mark.parametrize(("before", "during"), [(0.005, 0.001), (0.0005, 0.0005)])
def test_a_busy_thread_hands_the_lock_to_the_loop_within_a_millisecond(before, during):
    async def interval():
        return sys.getswitchinterval()

    usual = sys.getswitchinterval()
    sys.setswitchinterval(before)
    try:
        assert tasks.run(interval()) == pytest.approx(during, rel=0.01)
    finally:
        sys.setswitchinterval(usual)
