"""Assigns samples of unequal cost to workers, so that each worker's load is close to the share that the policy chose.

A clip of 30 seconds takes twenty times as long as one of two. With a few clips for each worker, equal numbers of clips
would make every step wait for whoever got the long ones. So the policy divides *units* of work instead of samples, and
the packer fills each share by longest-processing-time-first scheduling (Gonzalez, Ibarra and Sahni 1977, "Bounds for
LPT schedules on uniform processors"): the costliest sample that is left goes to the worker that would finish it first.

That rule alone is unfair. Trainers are paid for each sample, and a machine that is slightly faster than the others
would get the longest clip of every step. So a worker that has had too few samples for its work counts as slower when a
costly sample is given out.

If some workers have cached a part of the work for some samples, `locality` then moves samples toward those workers.
"""

from typing import NamedTuple

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed
from hydra_node.batching.locality import rebalance

UNITS_PER_SAMPLE = 8
"""The units of work in a sample of average cost.

If samples differ in cost, workers' shares are counted in such units.
"""
NOBODY = -1
_DECAY = 0.98  # per step, of the work and the samples that are remembered
_PRIOR_SAMPLES = 4  # so that a newcomer's first long clip does not count as lasting bad luck
_FAIRNESS = 4  # a worker with a tenth too few samples counts as half again as slow
_BARRED = 1e12  # units of work
_LAST_RESORT = 1e30  # a finishing time that only the worker that has missed the sample exceeds


class StepSamples(NamedTuple):
    """The N samples of one training step, described by their costs, for dividing them among the workers.

    Attributes:
        units: The work for each sample, of shape (N,). An average sample has `UNITS_PER_SAMPLE`.
        missed_by: For each sample, the index of the worker that has already failed to deliver it, or NOBODY.
        by_worker: The work that each sample is for each worker, of shape (N, workers), if it depends on their caches.
            It is at least `units`, and can be given only for a single swarm.
    """

    units: FloatArray
    missed_by: IntArray
    by_worker: FloatArray | None = None

    def least_work(self) -> int:
        """Return the units of work in the step if each sample goes to a worker for which it is cheapest."""
        return round(float((self.units if self.by_worker is None else self.by_worker.min(axis=1)).sum()))


class Packing(NamedTuple):
    """An assignment of the N samples of one training step to the workers.

    Attributes:
        owners: The index of the worker that computes each sample, of shape (..., N).
        loads: Each worker's work, rounded to whole units, of shape (..., workers).
        counts: Each worker's number of samples, of shape (..., workers).
    """

    owners: IntArray
    loads: IntArray
    counts: IntArray


class Packer(WorkerIndexed):
    """Assigns samples of unequal cost, such as audio clips, to workers, and evens out who gets the costly ones.

    `shape` is `(..., workers)`. If it has leading axes, all those swarms get the same samples.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._work = np.full(shape, float(_PRIOR_SAMPLES))  # in samples of average cost
        self._samples = np.full(shape, float(_PRIOR_SAMPLES))

    def pack(self, items: StepSamples, shares: IntArray, due: BoolArray) -> Packing:
        """Give each sample of a step to a worker, the costliest first, so that the loads come close to the `shares`.

        The result affects later steps only once it is passed to `record`.

        Args:
            items: The samples' costs.
            shares: The units of work that each worker should get, of shape (..., workers).
            due: Mask of the workers that must get a sample, even if the cheapest exceeds their share.
        """
        capacity = np.maximum(shares, 1e-3)  # a worker without a share is the last resort for a missed sample
        handicap = np.maximum(1.0, self._work / self._samples) ** _FAIRNESS
        workers = np.arange(shares.shape[-1])
        loads = np.zeros(shares.shape)
        owners = np.zeros((*shares.shape[:-1], len(items.units)), np.int64)
        for placed, sample in enumerate(np.argsort(-items.units, kind="stable")):
            units, samples_left = items.units[sample], len(items.units) - placed
            finish = (loads + units) / capacity
            if units > UNITS_PER_SAMPLE:
                finish *= handicap
            # The last and cheapest samples go to the workers that are due for a turn and still have none.
            if samples_left <= len(workers):
                waiting = due & (loads == 0)
                finish[~waiting & (waiting.sum(axis=-1, keepdims=True) >= samples_left)] = _LAST_RESORT
            # A sample that is missed twice is never trained on, so another worker gets the second try.
            if items.missed_by[sample] != NOBODY:
                finish[..., items.missed_by[sample]] = np.inf
            owners[..., sample] = finish.argmin(axis=-1)
            loads += units * (owners[..., sample, None] == workers)
        if items.by_worker is not None:
            is_barred = (items.missed_by[:, None] == workers) & (owners[:, None] != workers)
            owners = rebalance(owners, np.where(is_barred, _BARRED, items.by_worker), capacity)
            loads = np.bincount(owners, items.by_worker[np.arange(len(owners)), owners], len(workers)).astype(
                np.float64
            )
        return Packing(owners, np.rint(loads).astype(np.int64), (owners[..., None] == workers).sum(axis=-2))

    def record(self, items: StepSamples, packing: Packing) -> None:
        """Remember each worker's work and number of samples in a step, so that later steps can even out their ratio."""
        # Not the loads, in which a sample would count as long because it was not cached.
        work = items.units @ (packing.owners[..., None] == np.arange(self.shape[-1]))
        self._work = _DECAY * self._work + np.rint(work) / UNITS_PER_SAMPLE
        self._samples = _DECAY * self._samples + packing.counts
