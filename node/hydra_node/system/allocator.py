"""Tune glibc's malloc and Python's garbage collector, to save time at startup and in every training step.

Every training step allocates the same large buffers. By default glibc returns each one to the kernel when it is freed,
so the next step faults in and zeroes new pages, which takes about 20% of the step time. The price of retaining them is
that a process stays at its peak size.
"""

import contextlib
import ctypes
import gc
import sys
import threading
from collections.abc import Iterator

_TRIM_THRESHOLD, _MMAP_THRESHOLD, _ARENA_MAX = -1, -3, -8
"""Parameters of `mallopt`, from glibc's malloc.h."""
_RARE_COLLECTION_OBJECTS = 200_000  # some tens of megabytes
_frozen_for_a_block = threading.Event()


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
    """Collect garbage and return malloc's unused memory to the operating system. Call it after discarding a model."""
    gc.collect()
    if sys.platform == "linux" and hasattr(ctypes.CDLL(None), "malloc_trim"):
        ctypes.CDLL(None).malloc_trim(0)


@contextlib.contextmanager
def infrequent_garbage_collection() -> Iterator[None]:
    """Run Python's garbage collector less often inside the block, to speed up imports, traces and compilation.

    Such work creates many lasting objects. At the usual rate, Python scans all of torch and transformers again and
    again, for a sixth of the time.
    """
    usual = gc.get_threshold()
    gc.set_threshold(_RARE_COLLECTION_OBJECTS)
    try:
        yield
    finally:
        if usual[0] != _RARE_COLLECTION_OBJECTS:  # or the context of another thread restores it
            gc.set_threshold(*usual)
            if _frozen_for_a_block.is_set():
                _frozen_for_a_block.clear()
                gc.unfreeze()


def keep_existing_objects() -> None:
    """Exempt all existing objects from garbage collection until the enclosing `infrequent_garbage_collection` ends.

    Call this after importing a large library, which each `release_freed_memory` would otherwise scan. Outside such a
    block it does nothing.
    """
    if gc.get_threshold()[0] == _RARE_COLLECTION_OBJECTS:
        # A program's first imports stay frozen. Counting them visits each one, so it is done only here.
        if not gc.get_freeze_count():
            _frozen_for_a_block.set()
        gc.freeze()


@contextlib.contextmanager
def without_garbage_collection() -> Iterator[None]:
    """Disable the garbage collector inside the block, and exempt all objects that exist by its end from collection.

    Use it only around a program's first imports, whose objects live until the process ends anyway.
    """
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
