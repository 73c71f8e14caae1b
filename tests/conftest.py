"""Configuration shared by all tests except those of the contracts, which run under brownie."""

import gc
import os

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


def pytest_collection_finish() -> None:
    """Spare the garbage collector from rescanning torch and every other imported module throughout the run."""
    gc.collect()
    gc.freeze()
