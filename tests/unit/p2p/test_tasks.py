import asyncio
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
        assert sys.getswitchinterval() == pytest.approx(before)
    finally:
        sys.setswitchinterval(usual)


def test_the_interval_stays_low_until_the_last_loop_ends():
    async def after_another_loop():
        await asyncio.to_thread(tasks.run, asyncio.sleep(0))
        return sys.getswitchinterval()

    usual = sys.getswitchinterval()
    assert tasks.run(after_another_loop()) == pytest.approx(tasks.SWITCH_SECONDS)
    assert sys.getswitchinterval() == usual
