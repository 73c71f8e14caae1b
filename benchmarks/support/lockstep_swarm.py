"""Equal trainers in one process, with the engine, codec, clipping and optimizers of a paid job, and no network."""

import time
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.optim import optimizers


class StepCost(NamedTuple):
    """The CPU seconds of one step: each trainer's `contributions`, and the `update` that every machine applies."""

    contributions: list[float]
    update: float


def train(model: FlatModel, samples: SampleSource, trainers: int) -> Iterator[StepCost]:
    """Take all steps of a model's job on its training split. After each, the model holds the new parameters."""
    spec = model.program.spec
    codec = CODECS[spec.codec]
    sampler = Sampler(spec.seed, len(samples))
    optimizer = optimizers.build(spec, model.program.shapes())
    for step in range(spec.steps):
        positions = np.arange(spec.global_batch) + step * spec.global_batch
        shares = np.array_split(positions, min(trainers, spec.global_batch))
        sent, seconds = [], []
        for share in shares:
            started = time.process_time()
            ranges = [(int(share[0]), int(share[-1]) + 1)]
            computed = contribution(model, samples.draw(sampler, ranges))
            sent.append(quantize(computed.vector, codec, rounding_key(step, ranges)))
            seconds.append(time.process_time() - started)

        counts = [len(share) for share in shares]
        factors = vectors.clip_factors(list(map(optimizers.norm, sent)), counts, spec.clip, spec.max_grad_norm)
        total = np.empty_like(sent[0])
        vectors.sum_into(total, sent, vectors.weights(counts, factors))
        result = quantize(total, codec, rounding_key(step))
        started = time.process_time()
        optimizer.update(step, model.parameters, result)
        yield StepCost(seconds, time.process_time() - started)
