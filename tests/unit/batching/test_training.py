"""The script that trains the batch policy."""

from pathlib import Path

import pytest
from safetensors.numpy import load_file

from hydra_node.batching.learned import pretrained_weights
from scripts.train_batch_policy import train


@pytest.mark.slow
def test_one_seed_gives_the_same_weights_twice(tmp_path: Path) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    for out in (first, second):
        train(updates=35, seed=1, out=out)
    assert first.read_bytes() == second.read_bytes()
    trained = load_file(first)
    assert trained["cost"].any(), "these weights start at zero"
    for name, packaged in pretrained_weights().items():
        assert trained[name].shape == packaged.shape
