"""Read files that are larger than the memory, by mapping them and giving up each part after use.

A page of a mapped file counts as a process's resident memory from its first use until the system runs short. Reading
16 GB of weights once would thus push other programs out of memory first. `release` prevents that.
"""

import mmap
import weakref
from pathlib import Path

import numpy as np

_addresses = weakref.WeakKeyDictionary[mmap.mmap, range]()


def map_file(path: Path) -> mmap.mmap:
    """Map a file that is not empty, for reading only. The mapping lasts as long as any array that views it."""
    with path.open("rb") as file:
        mapping = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    start = np.frombuffer(mapping, np.uint8).ctypes.data
    _addresses[mapping] = range(start, start + len(mapping))
    return mapping


def is_mapped(address: int) -> bool:
    """Return whether an address lies in a result of `map_file`, so that writing to it would crash the process."""
    return _mapping_at(address) is not None


def release(address: int, nbytes: int) -> None:
    """Take a part of a result of `map_file` out of this process's resident memory. It can still be read.

    Nothing happens for any other address, or on Windows, which trims a process's memory by itself.
    """
    mapping = _mapping_at(address)
    if mapping is not None and hasattr(mmap, "MADV_DONTNEED"):
        start = address - _addresses[mapping].start
        within_page = start % mmap.PAGESIZE
        mapping.madvise(mmap.MADV_DONTNEED, start - within_page, nbytes + within_page)


def _mapping_at(address: int) -> mmap.mmap | None:
    # Unlike iterating, `keyrefs` is safe while another thread maps a file.
    mappings = (each() for each in _addresses.keyrefs())
    return next((each for each in mappings if each is not None and address in _addresses[each]), None)
