"""Single-process reference training and evaluation, for comparison with a swarm's result."""

from collections.abc import Iterable
from typing import NamedTuple

from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.model import FlatModel, Score, score_samples
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.optim import optimizers
from hydra_node.compute.optim.optimizers import Vector


class EvalResult(NamedTuple):
    """The mean loss per target, and the fraction of targets predicted correctly (0 if the program does not count)."""

    loss: float
    accuracy: float

    @classmethod
    def of(cls, scores: Iterable[Score]) -> EvalResult:
        """Average over the labels or tokens of several batches."""
        loss = correct = targets = 0.0
        for score in scores:
            loss += score.loss
            correct += score.correct
            targets += score.targets
        return cls(loss / max(1.0, targets), correct / max(1.0, targets))


class BaselineResult(NamedTuple):
    """Final parameters, per-step training losses and test accuracy."""

    parameters: Vector
    losses: list[float]
    test_accuracy: float


def train_single(program: Program, train: SampleSource, test: SampleSource) -> BaselineResult:
    """Train in one process with the job's sampler, batch size, initialization and optimizer."""
    spec = program.spec
    sampler = Sampler(spec.seed, len(train))
    model = FlatModel.of(program)
    optimizer = optimizers.build(spec, program.shapes())
    losses = []
    for step in range(spec.steps):
        batch = train.draw(sampler, [(step * spec.global_batch, (step + 1) * spec.global_batch)])
        computed = model.gradient(batch)
        optimizer.update(step, model.parameters, computed.vector)
        losses.append(computed.loss)
    return BaselineResult(model.parameters, losses, EvalResult.of(score_samples(model, test)).accuracy)


def evaluate(program: Program, parameters: Vector, samples: SampleSource) -> EvalResult:
    """Load a program on the CPU and evaluate it at `parameters`. Raises InsufficientMemoryError."""
    model = build_model_within_memory(program, vectors=0)
    model.load(parameters)
    return EvalResult.of(score_samples(model, samples))


def accuracy(program: Program, parameters: Vector, samples: SampleSource) -> float:
    """Return only the accuracy of `evaluate`."""
    return evaluate(program, parameters, samples).accuracy
