"""DiLoCo: low-communication training with one all-reduce per outer step (Douillard et al. 2023, arXiv 2311.08105).

Each member runs `local.steps` inner steps on its local batch and contributes the parameter delta as a pseudo-gradient.
The outer optimizer, SGD with Nesterov momentum, applies their mean. The inner optimizer is reset at every outer step,
so a contribution depends only on the replicated state and its samples, and auditors can replay it.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np

from hydra_node.compute.data.sampler import Indices, Sampler
from hydra_node.compute.data.samples import Samples, SampleSource
from hydra_node.compute.engine.model import FlatModel, Gradient, empty_trace
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Optimizer, canonicalize, norm
from hydra_node.compute.spec import TrainingSpec

TYPICAL_TRAINERS = 4


def typical_share(spec: TrainingSpec) -> int:
    """Return the samples of one contribution to plan for. Small ones are the least efficient."""
    return -(-spec.global_batch // max(spec.min_trainers, TYPICAL_TRAINERS))


def local_batch(
    spec: TrainingSpec, samples: SampleSource, sampler: Sampler, ranges: Iterable[tuple[int, int]]
) -> SampleSource:
    """Return the samples of one contribution. Those of many local steps need not fit in memory, so they are lazy."""
    return (samples.select if spec.local else samples.draw)(sampler, ranges)


def inner_batches(spec: TrainingSpec, count: int) -> list[Indices]:
    """Split the indices of a local batch of `count` samples into one batch per gradient computation."""
    return np.array_split(np.arange(count), max(1, min(spec.inner_steps, count)))


def contribution(
    model: FlatModel, samples: SampleSource, step: int, gradient: Callable[[Samples], Gradient] | None = None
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


def _pseudo_gradient(
    model: FlatModel, samples: SampleSource, step: int, gradient: Callable[[Samples], Gradient]
) -> Gradient:
    """Take the inner steps of one outer `step`, and return how far they moved the parameters, negated."""
    spec = model.program.spec
    first_step = step * spec.inner_steps
    inner = build_inner(model, first_step)
    initial = model.vector()
    loss = 0.0
    trace = empty_trace()
    try:
        for index, batch in enumerate(inner_batches(spec, len(samples))):
            computed = gradient(samples.take(batch))
            inner.update(first_step + index, model.parameters, computed.vector)
            loss += computed.loss * len(batch) / len(samples)
            with np.errstate(all="ignore"):
                trace += computed.trace
        with np.errstate(all="ignore"):
            change = initial - model.parameters
    finally:
        model.load(initial)
    canonicalize(trace)
    return Gradient(change, loss, trace)


def build_inner(model: FlatModel, first_step: int) -> Optimizer:
    """Create the inner optimizer with zeroed state, starting at the inner step `first_step`."""
    program = model.program
    return optimizers.build_inner(program.spec, program.hidden_matrices(), model.threads, first_step)
