"""Accumulation of one process's micro-batches into its contribution to an all-reduce."""

import math
from collections import deque
from collections.abc import Mapping

import numpy as np

from hydra_node.compute.data.sampler import Indices
from hydra_node.swarm.model import LoopModel


class Accumulator:
    """Collects the gradients of `positions`, which are among the member's `total` samples, and takes any local steps.

    The inner optimizer starts each all-reduce from the replicated state, as it does in paid jobs.

    Attributes:
        micro_batches: The positions that remain, in the order and the groups in which they must be added.
        vector: The contribution, complete once `is_done`.
    """

    def __init__(self, model: LoopModel, positions: Indices, total: int, micro_batch_size: int) -> None:
        steps = [each for each in np.array_split(positions, model.job.local_steps) if len(each)]
        self.micro_batches = deque(
            step[start : start + micro_batch_size] for step in steps for start in range(0, len(step), micro_batch_size)
        )
        self.vector = model.layout.zeros()
        self._model = model
        self._total = total
        self._share = len(positions) / total
        self._remaining = deque(map(len, steps))  # the samples that each optimizer step still lacks
        self._step = model.layout.zeros() if model.job.local_steps > 1 else self.vector
        self._state_before: memoryview | None = None  # set while local steps have changed the model

    @property
    def is_done(self) -> bool:
        return not self._remaining

    def add(self, weight: float, metrics: Mapping[str, float]) -> None:
        """Add the gradients of the next micro-batch, whose loss is a mean over `weight`, and clear them."""
        model = self._model
        step = model.layout.split(self._step)
        result = model.layout.split(self.vector)
        if weight > 0:  # a mean over nothing is not a number
            factor = weight / self._total
            model.add_gradients(step, factor)
            step.weight[:] += factor
            for index, name in enumerate(model.metric_names):
                if name in metrics and math.isfinite(metrics[name]):
                    result.metrics[index] += metrics[name] * factor
                    result.metric_weights[index] += factor
        model.clear_gradients()

        self._remaining[0] -= len(self.micro_batches.popleft())
        if self._remaining[0] == 0:
            self._remaining.popleft()
            if model.job.local_steps > 1:
                self._take_local_step()
            else:
                model.add_status(result, self._share)

    def undo_local_steps(self) -> None:
        """Make the model the swarm's again."""
        if self._state_before is not None:
            self._model.load(self._state_before)
            self._state_before = None

    def _take_local_step(self) -> None:
        model = self._model
        if self._state_before is None:
            self._state_before = model.dump()
        model.add_status(model.layout.split(self._step), share=1)
        model.apply(self._step, inner=True)
        self._step[:] = 0
        if self.is_done:
            after = model.values()
            self.undo_local_steps()
            change = model.layout.split((after - model.values()) * self._share)
            result = model.layout.split(self.vector)
            model.add_status(result, self._share)
            result.gradient[:] = -change.gradient
            result.buffers[:] = change.buffers
