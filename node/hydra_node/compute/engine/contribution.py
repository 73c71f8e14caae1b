"""What one trainer contributes to a step: a gradient, or the result of several local steps.

With local steps (DiLoCo, Douillard et al. 2023, arXiv 2311.08105), a trainer contributes the change of its parameters
as a pseudo-gradient, and an outer optimizer applies their mean. Unlike in the paper, the inner optimizer is reset at
every outer step. A contribution thus depends only on the replicated state and its samples, and can be replayed.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np

from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.model import Gradient, Model, empty_trace
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import canonicalize, norm
from hydra_node.compute.spec import EngineSpec


def local_batch(
    spec: EngineSpec, samples: SampleSource, sampler: Sampler, ranges: Iterable[tuple[int, int]]
) -> SampleSource:
    """Return the samples of one contribution. With local steps they are read lazily, as they may not fit in memory."""
    selected = samples.select(sampler, ranges)
    return selected if spec.local else selected.read_all()


def inner_batches(spec: EngineSpec, count: int) -> list[Indices]:
    """Split the indices of a local batch of `count` samples into one batch per gradient computation."""
    return np.array_split(np.arange(count), max(1, min(spec.inner_steps, count)))


def contribution(
    model: Model, samples: SampleSource, step: int, gradient: Callable[[Samples], Gradient] | None = None
) -> Gradient:
    """Return what a trainer contributes, before quantization: the gradient or, with DiLoCo, the pseudo-gradient.

    Args:
        model: Holds the parameters before the step, and is left with them.
        samples: The local batch.
        step: The zero-based step, which determines the inner learning rate.
        gradient: Computes the gradient at the model's parameters. Defaults to `model.gradient`.

    Returns:
        A float32 vector of shape (model.size,), the mean loss, and the sum of all execution traces. The vector is
        zero if any element would not be finite: the all-reduce drops such contributions, so a program could otherwise
        have its trainers work unpaid.
    """
    gradient = gradient or model.gradient
    if model.program.spec.local and len(samples):
        computed = _pseudo_gradient(model, samples, step, gradient)
    else:
        computed = gradient(samples.read_all())
    if not math.isfinite(norm(computed.vector)):
        computed.vector.fill(0)
    return computed


@np.errstate(all="ignore")
def _pseudo_gradient(
    model: Model, samples: SampleSource, step: int, gradient: Callable[[Samples], Gradient]
) -> Gradient:
    """Take the inner steps of one outer `step`, and return how far they moved the parameters, negated."""
    spec = model.program.spec
    first_step = step * spec.inner_steps
    inner = optimizers.build_inner(spec, model.threads, first_step)
    initial = model.vector()
    loss = 0.0
    trace = empty_trace()
    try:
        for index, batch in enumerate(inner_batches(spec, len(samples))):
            computed = gradient(samples.take(batch))
            inner.update(first_step + index, model.parameters, computed.vector)
            loss += computed.loss * len(batch) / len(samples)
            trace += computed.trace
        change = initial - model.parameters
    finally:
        model.load(initial)
    canonicalize(trace)
    return Gradient(change, loss, trace)
