"""Configuration shared by all tests except those of the contracts, which run under brownie."""

import gc
import os
from collections.abc import Generator, Iterator

import pytest

# Workers and the processes that they start already occupy every core. This must precede the import of numpy and torch.
for variable in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(variable, "1")
# Trainers must neither starve beside other tests nor wait for a charger, and no test may touch the user's keyring.
os.environ.update(
    HYDRA_PRIORITY="normal", HYDRA_ON_BATTERY="yes", PYTHON_KEYRING_BACKEND="keyring.backends.fail.Keyring"
)

pytest.register_assert_rewrite("tests.support")
pytest_plugins = ["pytester", "tests.support.tiers"]


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Spare the garbage collector from rescanning torch and every other module, while they load and afterward."""
    thresholds = gc.get_threshold()
    gc.set_threshold(0)  # unlike `gc.disable`, this outlasts the loading of a command
    try:
        return (yield)
    finally:
        gc.set_threshold(*thresholds)
        gc.collect()
        gc.freeze()


@pytest.fixture
def infrequent_gc() -> Iterator[None]:
    """Collect garbage less often: each simulation leaves about 1 MB, and collection would take 10% of the time."""
    gc.disable()
    yield
    gc.enable()
    gc.collect()
