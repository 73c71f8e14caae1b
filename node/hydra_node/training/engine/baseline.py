"""The same job plainly in one process: what the swarm's result is compared with."""

from typing import NamedTuple

from hydra_node.training.config.spec import TrainingSpec
from hydra_node.training.data.sampler import Sampler
from hydra_node.training.data.samples import Samples
from hydra_node.training.engine.compute import FlatModel, gradient
from hydra_node.training.engine.evaluate import accuracy
from hydra_node.training.optim import optimizers
from hydra_node.training.optim.optimizers import Vector


class Trained(NamedTuple):
    """Parameters after the job's last step, the loss of each step, accuracy on the test samples."""

    parameters: Vector
    losses: list[float]
    test_accuracy: float


def train_single(spec: TrainingSpec, train: Samples, test: Samples) -> Trained:
    """A plain torch loop with the job's order of samples, batch, start and optimizer; no peers, no ledger."""
    order = Sampler(spec.seed, len(train))
    flat = FlatModel.of(spec)
    parameters = flat.vector()
    optimizer = optimizers.build(spec, flat.size)
    losses = []
    for step in range(spec.steps):
        batch = train.drawn(order, [(step * spec.global_batch, (step + 1) * spec.global_batch)])
        computed = gradient(flat, parameters, batch)
        optimizer.update(step, parameters, computed.vector)
        losses.append(computed.loss)
    return Trained(parameters, losses, accuracy(spec, parameters, test))
