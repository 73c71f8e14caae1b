"""Shared fixtures for simulator tests."""

import gc
from collections.abc import Iterator

import pytest


@pytest.fixture
def infrequent_gc() -> Iterator[None]:
    """Collect garbage less often: each simulation leaves about 1 MB, and collection would take 10% of the time."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()
