"""A sweep runs one test with many seeds, which are divided into blocks."""

import pytest

from tests.support.seeds import SEED

BLOCK = 100
STRIDE = 5
"""`make verify` runs every fifth block. Each of its runs has other seeds, and `pytest -m stress` runs the rest."""


def blocks(schedules: int) -> list[object]:
    """Return the number of each block of so many `schedules`, as parameters of a test."""
    numbers = range(schedules // BLOCK)
    return [pytest.param(number, marks=pytest.mark.stress if number % STRIDE else ()) for number in numbers]


def seeds_of(block: int) -> range:
    """Return the seeds of a block. Those below BLOCK are left to the unit tests of the simulators."""
    first = BLOCK + 100_000 * (SEED - 1) + BLOCK * block
    return range(first, first + BLOCK)
