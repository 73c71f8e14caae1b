"""The rules by which a batch is cut, for one swarm or many side by side; arrays end in the workers' axis."""

import math
from abc import ABC, abstractmethod

import numpy as np

from hydra_node.batching.estimator import CostEstimator
from hydra_node.batching.water_filling import CostModel, Floats, Truths, Whole, water_fill, whole_shares
from hydra_node.batching.worker_index import Columns

_FORGETTING = 0.9


class SharePolicy(Columns, ABC):
    """Learns from each step what the workers' time goes into, and shares the next one."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.costs = CostEstimator(shape)

    def observe(self, samples: Whole, compute_seconds: Floats, overhead_seconds: Floats) -> None:
        """Takes what the workers measured in a step; NaN where one measured nothing."""
        self.costs.observe(samples, compute_seconds, overhead_seconds)

    @abstractmethod
    def plan(self, total: int, present: Truths) -> Whole:
        """Shares of the next step: whole numbers that add up to `total`, none for who is not present."""


class Equal(SharePolicy):
    """The same share for all."""

    def plan(self, total: int, present: Truths) -> Whole:
        """One share each, and one sample more for the first ones while a rest lasts."""
        return whole_shares(total, present.astype(np.float64) * total)


class Throughput(SharePolicy):
    """In proportion to samples per second, overheads included, averaged over the newest steps."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._samples = np.zeros(shape)
        self._seconds = np.zeros(shape)

    def observe(self, samples: Whole, compute_seconds: Floats, overhead_seconds: Floats) -> None:
        """Adds the step to the averages."""
        super().observe(samples, compute_seconds, overhead_seconds)
        seconds = compute_seconds + overhead_seconds
        worked = (samples > 0) & (seconds > 0)
        self._samples = np.where(worked, _FORGETTING * self._samples + samples, self._samples)
        self._seconds = np.where(worked, _FORGETTING * self._seconds + seconds, self._seconds)

    def plan(self, total: int, present: Truths) -> Whole:
        """Who was never seen counts as the average of the others."""
        known = self._seconds > 0
        speed = self._samples / np.where(known, self._seconds, 1.0)
        counts = known.sum(axis=-1, keepdims=True)
        average = np.where(counts > 0, speed.sum(axis=-1, keepdims=True) / np.maximum(counts, 1), 1.0)
        return whole_shares(total, np.where(present, np.where(known, speed, average), 0.0))


class WaterFill(SharePolicy):
    """All end together, as far as the measured costs tell."""

    def plan(self, total: int, present: Truths) -> Whole:
        """Exact water-filling under the limits of the workers' memories, as long as these hold the batch."""
        log_cost, overhead, _ = self.costs.expected()
        shares = np.zeros(present.shape, dtype=np.int64)
        for swarm in np.ndindex(present.shape[:-1]):
            there = np.flatnonzero(present[swarm])
            models = [CostModel(float(overhead[swarm][place]), math.exp(log_cost[swarm][place])) for place in there]
            limits = np.minimum(self.costs.limit[swarm][there], total).astype(int).tolist()
            shares[swarm][there] = water_fill(total, models, limits if sum(limits) >= total else None)
        return shares
