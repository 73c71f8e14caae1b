"""The second mode: members work by themselves for many steps and agree once in a while (DiLoCo).

Each takes the job's optimizer through `local.steps` batches of its share and contributes how far it came. The agreed
mean of these is the gradient of an outer optimizer, SGD with Nesterov momentum (Douillard et al. 2023, arXiv
2311.08105). The network carries one vector in so many steps.
"""

import numpy as np

from hydra_node.training.config.spec import LocalSteps, MuonSpec, TrainingSpec
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, Gradient, gradient
from hydra_node.training.engine.muon import Muon
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Optimizer, Vector


def outer_gradient(
    spec: TrainingSpec, local: LocalSteps, model: FlatModel, parameters: Vector, samples: Samples, *, step: int
) -> Gradient:
    """Where local steps over `samples` lead from `parameters`, as start minus end, and their mean loss.

    The inner optimizer begins each time at rest: so what a member contributes follows from the agreed state alone.
    """
    first = step * local.steps
    inner = _inner(spec, local, model, first)
    here, loss = parameters.copy(), 0.0
    batches = np.array_split(np.arange(len(samples)), min(local.steps, len(samples)) or 1)
    for number, batch in enumerate(batches):
        found = gradient(model, here, samples.take(batch))
        inner.update(first + number, here, found.vector)
        loss += found.loss * len(batch) / max(1, len(samples))
    return Gradient(parameters - here, loss)


def _inner(spec: TrainingSpec, local: LocalSteps, model: FlatModel, first: int) -> Optimizer:
    if isinstance(spec.optimizer, MuonSpec):
        return Muon(spec.optimizer, spec.steps * local.steps, model, first)
    return optimizers.inner(spec, model.size, first)
