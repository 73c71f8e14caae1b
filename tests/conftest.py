"""Configuration shared by all tests except those of the contracts, which run under brownie."""

import os

import pytest

# Workers and the processes that they start already occupy every core. This must precede the import of numpy and torch.
for variable in ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS"):
    os.environ.setdefault(variable, "1")

pytest.register_assert_rewrite("tests.support")
pytest_plugins = ["pytester", "tests.support.tiers"]
