"""A job for a gateway's tests that is small enough to take hundreds of steps in a second."""

from typing import Any

import numpy as np

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.program import Program
from tests.support.training.digits import labeled
from tests.support.training.programs import mlp_program


def program(**fields: Any) -> Program:
    """Return a classifier of `samples`, with micro-batches of four. `fields` apply to its spec."""
    return mlp_program((6,), (5,), 3, micro_batch=4, **fields)


def samples(count: int = 90) -> Samples:
    rng = np.random.default_rng(1)
    labels = rng.integers(0, 3, count)
    return labeled(rng.normal(size=(count, 6)) + labels[:, None], labels)
