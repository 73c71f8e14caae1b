"""The batch policy interface and the analytic policies."""

import math
from abc import ABC, abstractmethod
from typing import final

import numpy as np

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.fairness import Fairness
from hydra_node.batching.turns import take_turns
from hydra_node.batching.water_filling import BoolArray, CostModel, FloatArray, IntArray, round_sizes, water_fill
from hydra_node.batching.worker_index import WorkerIndexed

_DECAY = 0.9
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


class Throughput(BatchPolicy):
    """Local batches proportional to recent throughput, overhead included. Unobserved workers get the mean."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._samples = np.zeros(shape)
        self._seconds = np.zeros(shape)

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        super().observe(samples, compute, overhead, send)
        seconds = compute + overhead + np.nan_to_num(send)
        worked = (samples > 0) & (seconds > 0)
        self._samples = np.where(worked, _DECAY * self._samples + samples, self._samples)
        self._seconds = np.where(worked, _DECAY * self._seconds + seconds, self._seconds)

    def propose(self, total: int, present: BoolArray) -> IntArray:
        known = self._seconds > 0
        speed = self._samples / np.where(known, self._seconds, 1.0)
        counts = known.sum(axis=-1, keepdims=True)
        average = np.where(counts > 0, speed.sum(axis=-1, keepdims=True) / np.maximum(counts, 1), 1.0)
        return round_sizes(total, np.where(present, np.where(known, speed, average), 0.0))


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
        sizes = np.zeros(present.shape, dtype=np.int64)
        for swarm in np.ndindex(present.shape[:-1]):
            active = np.flatnonzero(present[swarm])
            models = [CostModel(float(overhead[swarm][index]), math.exp(log_cost[swarm][index])) for index in active]
            limits = np.minimum(self.costs.limit[swarm][active], total).astype(int).tolist()
            sizes[swarm][active] = water_fill(total, models, limits if sum(limits) >= total else None)
        return sizes
