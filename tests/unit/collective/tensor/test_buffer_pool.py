"""Memory is used again when, and only when, nobody can see it any more."""

import numpy as np

from hydra_node.collective.protocol.events import Place
from hydra_node.collective.runtime.result_buffer import ResultBuffer
from hydra_node.collective.tensor.buffer_pool import Buffers
from hydra_node.collective.tensor.piece import join, measure
from hydra_node.collective.tensor.vectors import raw


def address(vector: np.ndarray) -> int:
    return vector.__array_interface__["data"][0]


def test_a_buffer_comes_again_when_its_last_view_is_gone() -> None:
    buffers = Buffers()
    vector = buffers.take(1000)
    where = address(vector)
    view = raw(vector[10:20])
    del vector
    other = buffers.take(1000)
    assert address(other) != where
    del view
    assert address(buffers.take(1000)) == where


def test_lengths_that_are_used_no_more_are_not_kept() -> None:
    buffers = Buffers()
    for length in range(1000, 1100):
        buffers.take(length)
    assert len(buffers._all) == 1


def test_parts_of_a_result_land_side_by_side_and_none_is_written_twice() -> None:
    landing = ResultBuffer()
    landing.size = 4096
    parts = [landing.take(Place(1, 1, 0, 4096, at), 1024) for at in range(0, 4096, 1024)]
    again = landing.take(Place(1, 1, 0, 4096, 1024), 1024)
    for number, part in enumerate(parts):
        part[:] = number
    again[:] = 99
    whole = join([measure(part, 4096) for part in parts])
    assert np.shares_memory(whole, parts[0]) and not np.shares_memory(whole, again)
    assert np.array_equal(whole, np.repeat(np.arange(4, dtype="<f4"), 1024))


def test_places_outside_the_result_get_memory_of_their_own() -> None:
    landing = ResultBuffer()
    landing.size = 4096
    inside = landing.take(Place(1, 1, 0, 4096, 0), 4096)
    for place, length in ((Place(1, 1, 0, 4096, 4000), 1024), (Place(1, 1, 0, 9999, 0), 1024)):
        room = landing.take(place, length)
        assert len(room) == length and not np.shares_memory(room, inside)
