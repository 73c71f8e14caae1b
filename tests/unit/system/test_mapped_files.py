"""Releasing a part of a mapped file frees memory, and never changes what an array holds."""

import sys

import numpy as np
import psutil
import pytest

from hydra_node.system import mapped_files


def test_released_arrays_keep_their_values(tmp_path):
    own = np.arange(100_000)
    own.tofile(tmp_path / "numbers")
    mapped = np.frombuffer(mapped_files.map_file(tmp_path / "numbers"), own.dtype)[3:]
    assert mapped_files.is_mapped(mapped.ctypes.data) and not mapped_files.is_mapped(own.ctypes.data)
    for array in (mapped, own):
        mapped_files.release(array.ctypes.data, array.nbytes)
    assert mapped.tolist() == own[3:].tolist() == list(range(3, 100_000))


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the pages of files separately")
def test_a_released_array_is_not_resident(tmp_path):
    (tmp_path / "ones").write_bytes(b"\1" * (16 << 20))
    mapped = np.frombuffer(mapped_files.map_file(tmp_path / "ones"), np.uint8)
    assert mapped.all()
    before = psutil.Process().memory_info().shared
    mapped_files.release(mapped.ctypes.data, mapped.nbytes)
    assert before - psutil.Process().memory_info().shared > mapped.nbytes / 2
