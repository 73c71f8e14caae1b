"""The base class of the policies that split a step's samples among workers, and the two policies without a network.

Two rules bind every policy. Each live worker gets samples now and then (`IdleTurns`), and none gets more than an equal
share unless the leader has seen it be that fast (`ProvenSpeed`).
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed, impute, rank, swarm_mean
from hydra_node.batching.estimator import CostEstimator, History
from hydra_node.batching.packing import Packer, Packing, StepSamples
from hydra_node.batching.water_filling import GlobalBatch, water_fill

PAY_DECAY = 0.99  # per step, of a difference in pay
_FIRST_SHARE = 0.125  # of an equal share


MAX_IDLE_STEPS = 16
"""The most steps in a row for which a worker goes without samples, if there are enough samples for all."""


class IdleTurns(WorkerIndexed):
    """Makes sure that a worker to which the batch policy assigns no samples still gets one now and then.

    An idle worker earns nothing and reports no speed, so a wrong estimate of its speed would never be corrected. A new
    worker gets a sample at once. Everyone waits for a worker that really is slow, so the interval between its samples
    then doubles, up to `MAX_IDLE_STEPS`.

    Attributes:
        idle_steps: The number of steps since each worker last had samples. It starts at 1 for a new worker.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.idle_steps = np.ones(shape, dtype=np.int64)
        self._unwanted_steps = np.zeros(shape, dtype=np.int64)  # since a worker last had more than its turn
        self._step = 0

    def due(self, total: int, present: BoolArray) -> BoolArray:
        """Return a mask of the idle workers that must get at least one of the next step's `total` samples.

        If there are too few samples, those that have been idle longest go first.
        """
        doublings = np.floor(np.log2(self._unwanted_steps + 1))
        interval = np.minimum(2**doublings, MAX_IDLE_STEPS)
        # Turns fall on the same steps for all workers, so that the swarm waits for its slow ones only once.
        scheduled = (self.idle_steps > 0) & (self._step % interval == 0)
        waiting = present & (scheduled | (self.idle_steps >= MAX_IDLE_STEPS))
        due: BoolArray = waiting & (rank(-self.idle_steps * waiting) < total)
        return due

    def record(self, sizes: IntArray, due: BoolArray) -> None:
        """Note each worker's batch size in a step, and the mask of the workers that were `due` for a sample in it."""
        self.idle_steps = np.where(sizes > 0, 0, self.idle_steps + 1)
        self._unwanted_steps = np.where(sizes > due, 0, self._unwanted_steps + 1)
        self._step += 1


_TOLERANCE = 1.25  # times the proven speed, so that an honest worker's share can grow
_PROOF_STEPS = 8


class ProvenSpeed(WorkerIndexed):
    """Tracks each worker's speed as the leader has measured it, to limit the samples that a worker can gain by lying.

    Workers are paid per sample, so they have a reason to report timings that make them look faster than they are.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._samples = History(shape)
        self._seconds = History(shape)

    def observe(self, samples: IntArray, seconds: FloatArray) -> None:
        """Note how many `samples`, padding included, each worker computed in how many `seconds` by the leader's clock.

        A batch without a time proves no speed.
        """
        seconds = np.where(seconds > 0, seconds, np.inf)
        self._samples.append(np.where(samples > 0, samples, np.nan))
        self._seconds.append(np.where(samples > 0, seconds, np.nan))

    def justified(self, sizes: IntArray, has_room: BoolArray) -> FloatArray:
        """Return the most samples that each worker may get, given its speed as the leader has measured it.

        A worker's samples are pooled with those of the other workers that could take more. Its limit is the part of
        that pool that is proportional to its best recent speed, with some tolerance.

        Args:
            sizes: The local batch sizes that the policy has chosen.
            has_room: Mask of the workers that could take more samples.
        """
        # Uploads do not count, because the leader cannot time them: a false report would prove a false speed.
        speeds = np.nan_to_num(self._samples.values[:_PROOF_STEPS] / self._seconds.values[:_PROOF_STEPS])
        # A worker's best step counts against the others' latest. So a pause does not cost it its share, and it can
        # take over at once from one that has slowed down.
        own = _TOLERANCE * speeds.max(axis=0)
        rivals = _sum_of_others(has_room * speeds[0])
        contested = sizes + _sum_of_others(np.where(has_room, sizes, 0.0))
        samples: FloatArray = contested * np.divide(own, own + rivals, out=np.ones(self.shape), where=rivals > 0)
        return samples


def _sum_of_others(values: FloatArray) -> FloatArray:
    others: FloatArray = values.sum(axis=-1, keepdims=True) - values
    return others


@dataclass(frozen=True, slots=True)
class BatchBounds:
    """The limits within which a policy splits one step's `batch`: each worker gets from `least` to `most` samples.

    `present` is the mask of the workers that are available.
    """

    batch: GlobalBatch
    present: BoolArray
    least: FloatArray
    most: FloatArray


class BatchPolicy(WorkerIndexed, ABC):
    """Base class of the policies that split each step's global batch among the workers. Subclasses implement `choose`.

    Args:
        shape: `(..., workers)`, the shape of all array arguments and results. Leading axes index independent swarms.

    Attributes:
        surplus: How much more than an equal share each worker has recently had, in equal shares of one step.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.costs = CostEstimator(shape)
        self.proven = ProvenSpeed(shape)
        self.turns = IdleTurns(shape)
        self.packer = Packer(shape)
        self.surplus = np.zeros(shape)
        self._bounds: BatchBounds | None = None  # of the latest plan

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        """Update the estimates of the workers' speeds from one step's timings, in seconds. NaN marks a missing one.

        Args:
            samples: The local batch sizes, including padding.
            compute: The time spent on computing each local batch.
            overhead: The local time that does not depend on the batch size.
            send: The upload time of the previous gradient.
        """
        assert self._bounds is not None, "measurements follow a plan"
        workers = self._bounds.present.sum(axis=-1, keepdims=True)
        self.costs.observe(samples, compute, overhead, send, total=self._bounds.batch.total, workers=workers)

    def plan(self, batch: GlobalBatch, present: BoolArray) -> IntArray:
        """Choose how many samples each worker computes in the next step.

        Args:
            batch: The samples to divide.
            present: Mask of the available workers. The others are forgotten, and count as new when they return.

        Returns:
            Integer sizes with zero for absent workers. They sum to the batch along the last axis.
        """
        sizes, due = self._shares(batch, present)
        self._record(sizes, sizes, due, present)
        return sizes

    def assign(self, items: StepSamples, present: BoolArray) -> Packing:
        """Choose a worker for each sample of the next step. This method replaces `plan` if samples differ in cost.

        The policy then divides units of work, and `observe` expects the result's `loads` as the local batch sizes.
        """
        shares, due = self._shares(GlobalBatch(items.least_work()), present)
        packing = self.packer.pack(items, shares, due)
        self.packer.record(items, packing)
        self._record(packing.counts, packing.loads, due, present)
        return packing

    @abstractmethod
    def choose(self, bounds: BatchBounds) -> IntArray:
        """Return each worker's batch size for one step, within `bounds`. `plan` and `assign` call it once per step."""

    def _shares(self, batch: GlobalBatch, present: BoolArray) -> tuple[IntArray, BoolArray]:
        """Return each worker's share of the batch, and a mask of the workers that are due for a turn."""
        self.forget(~present)
        due = self.turns.due(batch.total, present)
        self._bounds = BatchBounds(batch, present, due.astype(np.float64), self._most(batch, present))
        return self._limit_to_proven(self.choose(self._bounds), self._bounds), due

    def _record(self, samples: IntArray, work: IntArray, due: BoolArray, present: BoolArray) -> None:
        # A turn is one sample. Counted in units of work, it would look like a wanted share, and never back off.
        self.turns.record(samples, due)
        self.surplus = PAY_DECAY * self.surplus + present * (work / swarm_mean(work, present) - 1)

    def _limit_to_proven(self, sizes: IntArray, bounds: BatchBounds) -> IntArray:
        """Move the samples that a worker's proven speed does not justify to the other workers."""
        batch, costs = bounds.batch, self.costs
        justified = self.proven.justified(sizes, sizes < bounds.most)
        equal_share = batch.total / bounds.present.sum(axis=-1, keepdims=True)
        # Micro-batches that are partly filled take as long as full ones.
        limit = np.ceil(np.maximum(justified, equal_share) / batch.micro_batch) * batch.micro_batch
        if (sizes <= limit).all():
            return sizes
        # The others may lack the room. That must not lift the limit altogether, since an accomplice could feign it.
        missing = batch.total - np.minimum(limit, bounds.most).sum(axis=-1, keepdims=True)
        most = np.minimum(limit + missing.clip(min=0), bounds.most)
        per_sample = np.exp(impute(costs.forecast))
        return water_fill(batch, costs.overhead(), per_sample, least=np.minimum(sizes, most), most=most)

    def _most(self, batch: GlobalBatch, present: BoolArray) -> FloatArray:
        """Return the largest batch for each worker. The limits are lifted if the global batch does not fit in them."""
        workers = present.sum(axis=-1, keepdims=True)
        share = batch.total / workers
        # Everyone would wait for a newcomer that turns out to be slow, so it starts small. But if most workers are
        # new, as when a job begins, they would certainly wait for the few others.
        new = present & np.isnan(self.costs.log_cost)
        starts_small = new & (2 * new.sum(axis=-1, keepdims=True) <= workers)
        first = batch.affordable(np.ceil(_FIRST_SHARE * share))
        limit = np.where(starts_small, first, self.costs.memory.samples())
        limit = present * limit.clip(1, batch.total)
        fits = limit.sum(axis=-1, keepdims=True) >= batch.total
        return np.where(fits, limit, present * batch.total)


class EqualPolicy(BatchPolicy):
    """The `equal` batch policy: all workers get the same number of samples, whatever their speed.

    The remainder goes to those that have recently had the fewest.
    """

    def choose(self, bounds: BatchBounds) -> IntArray:
        """Return equal batch sizes for all workers that are present, as far as the global batch divides evenly."""
        share, remainder = np.divmod(bounds.batch.total, bounds.present.sum(axis=-1, keepdims=True))
        gets_more = rank(np.where(bounds.present, self.surplus, np.inf)) < remainder
        sizes: IntArray = bounds.present * (share + gets_more)
        return sizes


class WaterFillPolicy(BatchPolicy):
    """The `waterfill` batch policy: batch sizes with which all workers finish together if they keep their speeds."""

    def choose(self, bounds: BatchBounds) -> IntArray:
        """Return the batch sizes with which all workers finish together, given their estimated speeds and overheads."""
        per_sample = np.exp(impute(self.costs.log_cost))
        return water_fill(bounds.batch, self.costs.overhead(), per_sample, least=bounds.least, most=bounds.most)
