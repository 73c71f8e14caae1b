"""glibc malloc tuning, and a limit on allocations.

Every training step allocates the same large buffers. By default glibc returns each one to the kernel when it is freed,
so the next step faults in and zeroes new pages, which takes about 20% of the step time.
"""

import contextlib
import ctypes
import gc
import sys
from collections.abc import Iterator

if sys.platform == "linux":
    import resource

    _DATA_LIMIT = resource.getrlimit(resource.RLIMIT_DATA)

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8
"""Parameters of `mallopt`, from glibc's malloc.h."""


def retain_freed_memory() -> None:
    """Make malloc retain freed buffers of up to 128 MiB for reuse. Larger ones would fragment the heap by gigabytes.

    Call this at startup: running threads may keep their own arenas. Does nothing if the C library lacks `mallopt`.
    """
    if sys.platform != "linux":
        return
    library = ctypes.CDLL(None)
    if hasattr(library, "mallopt"):
        # Only the main arena can grow without bound, and sharing it lets threads reuse each other's freed memory.
        library.mallopt(_ARENA_MAX, 1)
        library.mallopt(_MMAP_THRESHOLD, 2**27)
        library.mallopt(_TRIM_THRESHOLD, 2**31 - 1)


def release_freed_memory() -> None:
    """Return unused memory to the kernel, after a model has been discarded."""
    gc.collect()
    if sys.platform == "linux" and hasattr(library := ctypes.CDLL(None), "malloc_trim"):
        library.malloc_trim(0)


@contextlib.contextmanager
def bounded_allocations() -> Iterator[None]:
    """Make allocations beyond 90% of the available memory raise, before the kernel kills the process.

    For work whose size an untrusted job controls. The limit applies to all threads, and only on Linux. A limit that
    the operator has set takes precedence.
    """
    import psutil

    if sys.platform == "linux" and _DATA_LIMIT[0] == resource.RLIM_INFINITY:
        limit = psutil.Process().memory_info().data + int(0.9 * psutil.virtual_memory().available)
        resource.setrlimit(resource.RLIMIT_DATA, (limit, _DATA_LIMIT[1]))
    try:
        yield
    finally:
        if sys.platform == "linux":
            resource.setrlimit(resource.RLIMIT_DATA, _DATA_LIMIT)
