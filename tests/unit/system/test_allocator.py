"""Freed memory is reused without new page faults."""

import platform
import subprocess
import sys

import pytest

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
