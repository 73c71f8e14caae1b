"""The batch policy interface and the analytic policies."""

from abc import ABC, abstractmethod
from typing import final

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed
from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.fairness import Fairness, take_turns
from hydra_node.batching.water_filling import ABSENT, water_fill

_SURPLUS_DECAY = 0.99


class BatchPolicy(WorkerIndexed, ABC):
    """Base class of policies that split a global batch into local batches.

    A subclass only proposes sizes. `plan` has the last word, so that no policy can leave a worker without work.

    Args:
        shape: `(..., workers)`, the shape of all array arguments and results. Leading axes index independent swarms.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.costs = CostEstimator(shape)
        self._idle_steps = np.zeros(shape, dtype=np.int64)
        self._surplus = np.zeros(shape)  # recent samples above an equal share

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        """Update the policy from one step's measurements, in seconds; NaN marks a missing one.

        Args:
            samples: Local batch sizes.
            compute: Time spent on those samples.
            overhead: Local time that does not depend on the batch size.
            send: Upload time of the previous contribution.
        """
        self.costs.observe(samples, compute, overhead, send)

    @final
    def plan(self, total: int, present: BoolArray) -> IntArray:
        """Choose the local batch sizes of the next step.

        Args:
            total: Global batch size, in samples.
            present: Mask of the available workers.

        Returns:
            Integer sizes that sum to `total` along the last axis, with zero for absent workers.
        """
        return self.assign(self.propose(total, present), present)

    @abstractmethod
    def propose(self, total: int, present: BoolArray) -> IntArray:
        """Return the sizes that the policy prefers. The arguments and the result are as in `plan`."""

    def assign(self, proposed: IntArray, present: BoolArray) -> IntArray:
        """Return the final sizes for a proposal, and record them as assigned. Call it once per step."""
        sizes = take_turns(proposed, present, self._idle_steps)
        share = sizes.sum(axis=-1, keepdims=True) / present.sum(axis=-1, keepdims=True)
        self._surplus = _SURPLUS_DECAY * self._surplus + present * (sizes - share)
        self._idle_steps = np.where(sizes > 0, 0, self._idle_steps + present)
        return sizes


class Equal(BatchPolicy):
    """Equal local batches, with the remainder for the workers that have had the fewest samples."""

    def propose(self, total: int, present: BoolArray) -> IntArray:
        share, remainder = np.divmod(total, present.sum(axis=-1, keepdims=True))
        order = np.argsort(np.where(present, self._surplus, np.inf), axis=-1, kind="stable")
        sizes: IntArray = present * (share + (np.argsort(order, axis=-1) < remainder))
        return sizes


class WaterFill(BatchPolicy):
    """Local batches that equalize predicted finish times, within the memory limits if the global batch fits."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._fairness = Fairness(shape)

    def periodic(self) -> BoolArray:
        """Return a mask of the workers that have slowed down at regular intervals."""
        return np.zeros(self.shape, dtype=bool)

    def assign(self, proposed: IntArray, present: BoolArray) -> IntArray:
        fair = self._fairness.equalize(proposed, present, self.costs, self.periodic())
        sizes = super().assign(fair, present)
        self._fairness.record(sizes, present)
        return sizes

    def propose(self, total: int, present: BoolArray) -> IntArray:
        log_cost, overhead, _ = self.costs.expected()
        return water_fill(total, np.where(present, overhead, ABSENT), np.exp(log_cost), self.costs.limit)
