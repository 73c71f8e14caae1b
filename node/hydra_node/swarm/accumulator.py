"""Accumulation of one process's micro-batches into its contribution to an all-reduce."""

import math
from collections import deque
from collections.abc import Mapping

import numpy as np

from hydra_node.compute.data.sampler import Indices
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.swarm.model import LoopModel


class Accumulator:
    """Collects the gradients of `positions`, which are among the member's `total` samples, and takes any local steps.

    The inner optimizer starts each round from the replicated state, as it does in paid jobs.

    Attributes:
        micro_batches: The positions that remain, in the order and the groups in which they must be added.
        vector: The contribution, complete once `is_done`.
    """

    def __init__(self, model: LoopModel, positions: Indices, total: int, micro_batch_size: int) -> None:
        self._model, self._total, self._share = model, total, len(positions) / total
        steps = [each for each in np.array_split(positions, model.job.local_steps) if len(each)]
        self.micro_batches = deque(
            step[start : start + micro_batch_size] for step in steps for start in range(0, len(step), micro_batch_size)
        )
        self._remaining = deque(map(len, steps))
        self.vector = self._step = model.layout.zeros()
        self._start: tuple[memoryview, Vector] | None = None
        if model.job.local_steps > 1 and steps:
            self._start, self._step = (model.dump(), model.values()), model.layout.zeros()

    @property
    def is_done(self) -> bool:
        return not self._remaining

    def add(self, weight: float, metrics: Mapping[str, float]) -> None:
        """Add the gradients of the next micro-batch, whose loss is a mean over `weight`, and clear them."""
        model, factor = self._model, weight / self._total
        step, result = model.layout.split(self._step), model.layout.split(self.vector)
        if weight > 0:  # a mean over nothing is not a number
            model.add_gradients(step, factor)
            step.weight[:] += factor
            for index, name in enumerate(model.metric_names):
                if math.isfinite(value := metrics.get(name, math.nan)):
                    result.metrics[index] += value * factor
                    result.metric_weights[index] += factor
        model.clear_gradients()
        self._remaining[0] -= len(self.micro_batches.popleft())
        if self._remaining[0] == 0:
            self._remaining.popleft()
            self._finish_step()

    def abandon(self) -> None:
        """Undo the local steps of an unfinished contribution, so that the model is the swarm's again."""
        if self._start is not None and not self.is_done:
            self._model.load(self._start[0])

    def _finish_step(self) -> None:
        model = self._model
        model.add_status(model.layout.split(self._step), 1 if self._start else self._share)
        if self._start is None:
            return
        model.apply(self._step, inner=True)
        self._step[:] = 0
        if self.is_done:
            state, before = self._start
            result, change = (
                model.layout.split(self.vector),
                model.layout.split((model.values() - before) * self._share),
            )
            model.load(state)
            model.add_status(result, self._share)
            result.gradient[:], result.buffers[:] = -change.gradient, change.buffers
