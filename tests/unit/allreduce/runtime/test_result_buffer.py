"""The parts of a result share one buffer, in which nothing is overwritten."""

import numpy as np

from hydra_node.allreduce.core.events import ResultPosition
from hydra_node.allreduce.runtime.driver import ResultBuffer
from hydra_node.allreduce.tensor.codec import join, measure


def test_result_parts_are_contiguous_and_never_overwritten() -> None:
    results = ResultBuffer()
    results.size = 4096
    parts = [results.take(ResultPosition(1, 1, 0, 4096, at), 1024) for at in range(0, 4096, 1024)]
    again = results.take(ResultPosition(1, 1, 0, 4096, 1024), 1024)
    for number, part in enumerate(parts):
        part[:] = number
    again[:] = 99
    whole = join([measure(part, 4096) for part in parts])
    assert np.shares_memory(whole, parts[0]) and not np.shares_memory(whole, again)
    assert np.array_equal(whole, np.repeat(np.arange(4, dtype="<f4"), 1024))


def test_out_of_range_positions_get_separate_memory() -> None:
    results = ResultBuffer()
    results.size = 4096
    inside = results.take(ResultPosition(1, 1, 0, 4096, 0), 4096)
    for index, length in ((ResultPosition(1, 1, 0, 4096, 4000), 1024), (ResultPosition(1, 1, 0, 9999, 0), 1024)):
        room = results.take(index, length)
        assert len(room) == length and not np.shares_memory(room, inside)
