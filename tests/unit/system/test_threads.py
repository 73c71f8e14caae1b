"""A pool gives back the threads of a burst, and otherwise behaves like the standard one."""

import subprocess
import sys
import threading

import pytest

from hydra_node.system import supervisor, threads
from hydra_node.system.threads import ShrinkingPool


def count(name: str) -> int:
    return sum(each.name == name for each in threading.enumerate())


def test_the_threads_of_a_burst_end_although_polling_goes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "IDLE_SECONDS", 0.2)
    together = threading.Barrier(20)
    with ShrinkingPool(20, "burst") as pool:
        for future in [pool.submit(together.wait, 30) for _ in range(20)]:
            future.result()
        for _ in range(100_000):
            if pool.submit(count, "burst").result() <= 3:
                break
        assert count("burst") <= 3
        assert supervisor.poll(lambda: count("burst") == 0, 30)
        assert pool.submit(int, "7").result() == 7


def test_no_call_is_lost_while_threads_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(threads, "IDLE_SECONDS", 0)
    with ShrinkingPool(2, "racing") as pool:
        for number in range(300):
            assert [each.result(30) for each in [pool.submit(int, number) for _ in range(3)]] == [number] * 3


def test_calls_beyond_the_limit_wait_and_can_be_canceled() -> None:
    release = threading.Event()
    with ShrinkingPool(1, "single") as pool:
        pool.submit(release.wait, 30)
        canceled, failing = pool.submit(pytest.fail, "it ran"), pool.submit(int, "x")
        assert canceled.cancel() and count("single") == 1
        release.set()
    assert isinstance(failing.exception(0), ValueError)
    with pytest.raises(RuntimeError):
        pool.submit(int)


def test_an_exit_waits_for_running_calls() -> None:
    script = f"from {threads.__name__} import *; import os, time; "
    script += "ShrinkingPool(1, 'late').submit(lambda: time.sleep(0.2) or os.write(1, b'done'))"
    assert subprocess.check_output([sys.executable, "-c", script], timeout=60) == b"done"
