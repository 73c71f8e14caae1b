"""Trainers in one process, with the shares, engine, codec, clipping and optimizer of a paid job, and no network."""

import time
from collections.abc import Iterator, Sequence

import numpy as np

from hydra_node.allreduce.tensor import vectors
from hydra_node.allreduce.tensor.codec import CODECS, quantize, rounding_key
from hydra_node.compute.data.sampler import Sampler
from hydra_node.compute.data.sampler_state import count_positions
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.engine.contribution import contribution
from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.shares import SampleCosts, SamplePlanner
from hydra_node.compute.engine.state import TrainState
from hydra_node.compute.optim import optimizers


def train(
    model: FlatModel,
    samples: SampleSource,
    trainers: Sequence[int],
    state: TrainState | None = None,
    *,
    is_late: bool = False,
) -> Iterator[list[float]]:
    """Take all steps of a model's job on its training split. After each, the model holds the next one's weights.

    Shares are equal, so the result is reproducible.

    Args:
        model: Holds the job's initial parameters.
        samples: The training split.
        trainers: For each of the job's steps, the number of equal machines that take part.
        state: A state from which to go on, and which is updated in place.
        is_late: Whether each gradient is computed at the weights from before the last update.

    Yields:
        The seconds that each trainer has computed in the step.
    """
    program, spec = model.program, model.program.spec
    codec = CODECS[spec.codec]
    sampler = Sampler(spec.seed, len(samples))
    costs = SampleCosts.of(program)
    planner = SamplePlanner("equal", spec.global_batch, program.manifest.granularity, costs)
    state = state or TrainState.start(spec, model)
    model.load(state.parameters)
    for step in range(state.step, len(trainers)):
        members = tuple(map(str, range(trainers[step])))
        shares = planner.plan(state.sampler_state, members, {})
        sent, counts, seconds = [], [], dict.fromkeys(members, 0.0)
        for member, ranges in shares.items():
            if ranges:
                started = time.thread_time()
                computed = contribution(model, samples.draw(sampler, ranges))
                sent.append(quantize(computed.vector, codec, rounding_key(step, ranges)))
                counts.append(count_positions(ranges))
                seconds[member] = time.thread_time() - started

        factors = vectors.clip_factors(list(map(optimizers.norm, sent)), counts, spec.clip, spec.max_grad_norm)
        total = np.empty_like(sent[0])
        vectors.sum_into(total, sent, vectors.weights(counts, factors))
        sampler_state = state.sampler_state.after(shares, members, spec.global_batch)
        before = state.parameters.copy() if is_late and step + 1 < len(trainers) else state.parameters
        state.apply(quantize(total, codec, rounding_key(step)), sampler_state)
        model.load(before)
        yield list(seconds.values())
