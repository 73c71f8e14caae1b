"""DiLoCo: low-communication training with one all-reduce per outer step (Douillard et al. 2023, arXiv 2311.08105).

Each member runs `local.steps` inner steps on its local batch and contributes the parameter delta as a pseudo-gradient.
The outer optimizer, SGD with Nesterov momentum, applies their mean.
"""

import numpy as np

from hydra_node.training.config.spec import LocalSteps, MuonSpec, TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, Gradient, gradient
from hydra_node.training.engine.muon import Muon
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Optimizer, Vector


def pseudo_gradient(
    spec: TrainingSpec, local: LocalSteps, model: FlatModel, parameters: Vector, samples: Samples, *, step: int
) -> Gradient:
    """Run the inner steps and return the pseudo-gradient (initial minus final parameters) and the mean loss.

    The inner optimizer is reset at every outer step, so a contribution depends only on the replicated state.
    """
    first_step = step * local.steps
    inner = _build_inner(spec, local, model, first_step)
    current, loss = parameters.copy(), 0.0
    batches = np.array_split(np.arange(len(samples)), min(local.steps, len(samples)) or 1)
    for index, batch in enumerate(batches):
        computed = gradient(model, current, samples.take(batch))
        inner.update(first_step + index, current, computed.vector)
        loss += computed.loss * len(batch) / max(1, len(samples))
    return Gradient(parameters - current, loss)


def _build_inner(spec: TrainingSpec, local: LocalSteps, model: FlatModel, first_step: int) -> Optimizer:
    if isinstance(spec.optimizer, MuonSpec):
        return Muon(spec.optimizer, spec.steps * local.steps, model, first_step)
    return optimizers.build_inner(spec, model.size, first_step)
