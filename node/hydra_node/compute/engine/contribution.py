"""What one trainer contributes to a step. It depends only on the replicated state and the trainer's samples."""

import math
from collections.abc import Callable

from hydra_node.compute.data.samples import Samples
from hydra_node.compute.engine.model import Gradient, Model
from hydra_node.compute.optim.optimizers import norm


def contribution(model: Model, samples: Samples, gradient: Callable[[Samples], Gradient] | None = None) -> Gradient:
    """Return the gradient that a trainer contributes, before quantization.

    Args:
        model: Holds the parameters before the step.
        samples: The local batch.
        gradient: Computes the gradient at the model's parameters. Defaults to `model.gradient`.

    Returns:
        A float32 vector of shape (model.size,), the mean loss, and the sum of all execution traces. The vector is
        zero if any element would not be finite: the all-reduce drops such contributions, so a program could otherwise
        have its trainers work unpaid.
    """
    gradient = gradient or model.gradient
    computed = gradient(samples)
    if not math.isfinite(norm(computed.vector)):
        computed.vector.fill(0)
    return computed
