"""What one machine achieves by itself: a job's steps in one process, without a network, a journal or audits."""

import math
import time
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.evaluate import evaluate_model
from hydra_node.compute.engine.profiler import build_model_within_memory
from hydra_node.compute.engine.program import Program
from hydra_node.compute.optim import optimizers

EVALUATIONS = 10


class Progress(NamedTuple):
    """The held-out `loss` after training on so many `samples`, which took `cpu_seconds`."""

    samples: int
    cpu_seconds: float
    loss: float


def learning_curve(program: Program, train: SampleSource, validation: SampleSource) -> Iterator[Progress]:
    """Run a job on one thread, and yield its progress from the start. Evaluations are not timed."""
    spec = program.spec
    model = build_model_within_memory(program)
    optimizer = optimizers.build(spec, model.program.shapes())
    sampler = Sampler(spec.seed, len(train))
    parameters = model.vector()
    evaluated_after = {math.ceil(spec.steps * (index + 1) / EVALUATIONS) for index in range(EVALUATIONS)}
    cpu_seconds = 0.0
    yield Progress(0, cpu_seconds, evaluate_model(model, validation).loss)
    for step in range(spec.steps):
        started = time.thread_time()
        samples = (step + 1) * spec.global_batch
        batch = train.draw(sampler, [(samples - spec.global_batch, samples)])
        optimizer.update(step, parameters, model.gradient(batch).vector)
        model.load(parameters)
        cpu_seconds += time.thread_time() - started
        if step + 1 in evaluated_after:
            yield Progress(samples, cpu_seconds, evaluate_model(model, validation).loss)


def seconds_to_reach(curve: Iterable[Progress], loss: float) -> float:
    """Return the CPU seconds until a curve first falls to `loss`, or all of its seconds if it never does."""
    before, *rest = curve
    if before.loss <= loss:
        return before.cpu_seconds
    for after in rest:
        if after.loss <= loss:
            fraction = (before.loss - loss) / (before.loss - after.loss)
            return before.cpu_seconds + fraction * (after.cpu_seconds - before.cpu_seconds)
        before = after
    return before.cpu_seconds
