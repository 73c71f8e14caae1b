"""Freed memory is reused without new page faults, and tuning the garbage collector costs nothing itself."""

import gc
import platform
import subprocess
import sys
from unittest.mock import MagicMock

import pytest

from hydra_node.system import allocator

PROGRAM = """
import resource, threading
from hydra_node.system import allocator

allocator.retain_freed_memory()


def work():
    for size in (5_000_000, 50_000_000, 5_000_000, 50_000_000):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        bytes(size).replace(b"\\0", b"1")
        faults.append(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

for _ in range(2):
    faults = []
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
print(max(faults))
"""


@pytest.mark.slow
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="requires glibc")
def test_reallocating_large_buffers_avoids_page_faults() -> None:
    output = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=True)
    assert int(output.stdout) < 100


@pytest.fixture
def collector(monkeypatch):
    """Stands in for `gc`, whose frozen objects belong to the whole process."""
    usual = gc.get_threshold()
    fake = MagicMock(get_threshold=gc.get_threshold, set_threshold=gc.set_threshold)
    monkeypatch.setattr(allocator, "gc", fake)
    yield fake
    assert gc.get_threshold() == usual


def test_a_block_does_not_visit_the_frozen_objects(collector):
    """A sandbox enters one for each gradient, and a count takes longer than the gradient of a small model."""
    with allocator.infrequent_garbage_collection():
        assert gc.get_threshold()[0] > 100_000
    assert collector.method_calls == []


@pytest.mark.parametrize(("frozen_before", "thaws"), [(0, 1), (90_000, 0)])
def test_kept_objects_are_collected_again_unless_the_program_had_frozen_its_own(collector, frozen_before, thaws):
    collector.get_freeze_count.return_value = frozen_before
    with allocator.infrequent_garbage_collection():
        with allocator.infrequent_garbage_collection():
            allocator.keep_existing_objects()
        assert (collector.freeze.call_count, collector.unfreeze.call_count) == (1, 0)
    with allocator.infrequent_garbage_collection():
        pass
    assert collector.unfreeze.call_count == thaws
