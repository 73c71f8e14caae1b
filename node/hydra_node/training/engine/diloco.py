"""DiLoCo: low-communication training with one all-reduce per outer step (Douillard et al. 2023, arXiv 2311.08105).

Each member runs `local.steps` inner steps on its local batch and contributes the parameter delta as a pseudo-gradient.
The outer optimizer, SGD with Nesterov momentum, applies their mean. The inner optimizer is reset at every outer step,
so a contribution depends only on the replicated state and its samples, and auditors can replay it.
"""

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np

from hydra_node.training.config.spec import MuonSpec, TrainingSpec
from hydra_node.training.data.sampler import Indices, Sampler
from hydra_node.training.data.samples import Samples, SampleSource
from hydra_node.training.engine.compute import FlatModel, Gradient
from hydra_node.training.engine.muon import Muon
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Optimizer

TYPICAL_TRAINERS = 4


def typical_share(spec: TrainingSpec) -> int:
    """Return the samples of one contribution to plan for. Small ones are the least reproducible and efficient."""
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
        A vector of shape (model.size,) in the model's dtype, and the mean loss.
    """
    spec, gradient = model.task.spec, gradient or model.gradient
    if spec.local is None or not len(samples):
        return gradient(samples.read_all())
    initial, first_step, loss = model.vector(), step * spec.inner_steps, 0.0
    inner = build_inner(model, first_step)
    inner.slots.update({name: np.zeros_like(initial) for name in inner.slots})  # float64 in an auditor's reference
    # In float32, rounding a large weight after a small update would cause more error than the gradient does.
    current: Any = initial.astype(np.float64)
    try:
        for index, batch in enumerate(inner_batches(spec, len(samples))):
            model.load(current)
            computed = gradient(samples.take(batch))
            inner.update(first_step + index, current, computed.vector)
            loss += computed.loss * len(batch) / len(samples)
    finally:
        model.load(initial)
    initial -= current
    return Gradient(initial, loss)


def build_inner(model: FlatModel, first_step: int) -> Optimizer:
    """Create the inner optimizer with zeroed state, starting at the inner step `first_step`."""
    spec = model.task.spec
    if isinstance(spec.optimizer, MuonSpec):
        inner: Optimizer = Muon(spec.optimizer, spec.steps * spec.inner_steps, model, first_step)
    else:
        inner = optimizers.build_inner(spec, model.size, first_step)
    return optimizers.Clipped(inner, spec.max_grad_norm) if spec.max_grad_norm else inner
