"""Real datasets, which are not part of the repository. CONTRIBUTING.md lists the files."""

import gzip
import os
from pathlib import Path

import numpy as np
import pytest


def require_data(name: str) -> Path:
    """Return the file `name` in the directory HYDRA_TEST_DATA, or skip the test if it is not there."""
    directory = os.environ.get("HYDRA_TEST_DATA")
    if not directory or not Path(directory, name).exists():
        pytest.skip(f"set HYDRA_TEST_DATA to a directory that holds {name}")
    return Path(directory, name)


def mnist() -> tuple[np.ndarray, np.ndarray]:
    """Return MNIST's test set: 10,000 images of 28 x 28 bytes, and their labels."""
    images = gzip.decompress(require_data("mnist-t10k-images-idx3-ubyte.gz").read_bytes())
    labels = gzip.decompress(require_data("mnist-t10k-labels-idx1-ubyte.gz").read_bytes())
    return np.frombuffer(images, np.uint8, offset=16).reshape(-1, 28, 28), np.frombuffer(labels, np.uint8, offset=8)
