"""The vector of one all-reduce: the gradient, and everything else that members must agree on after the step."""

import math
from typing import NamedTuple

import numpy as np

from hydra_node.allreduce.tensor.codec import BLOCK
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.swarm.errors import UnsupportedLoopError

_MIN_SPACED_LIMIT = 2**24


class Parts(NamedTuple):
    """Views of one vector. Each is a sum over micro-batches, divided by the number of samples."""

    gradient: Vector  # times its weight; with local steps, the change of the parameters, negated
    weight: Vector  # (1,) the denominator of the loss
    share: Vector  # (1,) the samples
    learning_rate: Vector  # (1,) the sum of the learning rates, by which members notice different schedules
    overflow: Vector  # (1,) positive if a scaled gradient was not finite
    has_gradient: Vector  # for each parameter, positive if it had a gradient
    trainable: Vector  # for each parameter, positive if it required one
    frozen: Vector  # for each parameter, positive if it did not
    metrics: Vector  # each metric times its weight
    metric_weights: Vector
    buffers: Vector  # their change


class Layout:
    """The positions of the `Parts`, given the number of `elements`, `parameters`, `metrics` and elements of `buffers`.

    With a `lossy` codec, each value outside the gradient has a quantization block to itself. It then keeps its sign and
    is accurate to 2%, whatever the size of its neighbors.
    """

    def __init__(self, elements: int, parameters: int, metrics: int, buffers: int, *, lossy: bool) -> None:
        self._elements = elements
        self._stride = BLOCK if lossy else 1
        self._ends = np.cumsum([1, 1, 1, 1, parameters, parameters, parameters, metrics, metrics, buffers])
        self._start = math.ceil(elements / self._stride) * self._stride
        self.size = self._start + int(self._ends[-1]) * self._stride
        if lossy and buffers * BLOCK > max(elements, _MIN_SPACED_LIMIT):
            raise UnsupportedLoopError(
                f"the model's buffers have {buffers:,} elements, too many for a lossy codec",
                remedy='use codec="fp32", or register constant buffers with persistent=False',
            )

    def zeros(self) -> Vector:
        return np.zeros(self.size, np.float32)

    def split(self, vector: Vector) -> Parts:
        """Return views of a vector of `size` elements."""
        return Parts(vector[: self._elements], *np.split(vector[self._start :: self._stride], self._ends[:-1]))
