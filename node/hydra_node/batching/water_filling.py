"""Water-filling: the local batch sizes that minimize the step time (makespan)."""

import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError

FloatArray = npt.NDArray[np.float64]
IntArray = npt.NDArray[np.int64]
BoolArray = npt.NDArray[np.bool_]

_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True)
class CostModel:
    """A linear model of a worker's step time: `overhead` seconds plus `per_sample` seconds for each sample."""

    overhead: float
    per_sample: float

    def seconds(self, samples: int) -> float:
        return self.overhead + self.per_sample * samples


class InfeasibleBatchError(HydraError):
    """The global batch cannot be split under the given constraints."""


def water_fill(
    total: int, models: Sequence[CostModel], caps: Sequence[int] | None = None, quantum: int = 1
) -> list[int]:
    """Return integer batch sizes that sum to `total` and minimize the time of the slowest active worker.

    Each size is at most its cap and a multiple of `quantum`, except that one worker also takes the remainder
    `total % quantum`. Ties go to the lower index, so the result is deterministic.

    Costs increase with the batch size, so greedily assigning each quantum to the worker that would finish first is
    optimal (the exchange argument for separable min-max allocation: Ibaraki and Katoh, Resource Allocation Problems,
    1988). The quanta below the water level are assigned in bulk.
    """
    limits = [total] * len(models) if caps is None else [min(total, cap) for cap in caps]
    _check(total, models, limits, quantum)
    if total % quantum == 0:
        counts = _fill(total // quantum, models, [limit // quantum for limit in limits], quantum)
        if counts is None:
            raise _infeasible(total, limits, quantum)
        return [count * quantum for count in counts]
    candidates = (_fill_with_remainder(total, quantum, models, limits, holder=holder) for holder in range(len(models)))
    feasible = [sizes for sizes in candidates if sizes is not None]
    if not feasible:
        raise _infeasible(total, limits, quantum)
    return min(feasible, key=lambda sizes: _makespan(models, sizes))


def _fill_with_remainder(
    total: int, quantum: int, models: Sequence[CostModel], limits: Sequence[int], *, holder: int
) -> list[int] | None:
    """Return the optimal sizes when worker `holder` takes the remainder, or None if that is infeasible."""
    units, remainder = divmod(total, quantum)
    if limits[holder] < remainder:
        return None
    shifted = list(models)
    shifted[holder] = CostModel(models[holder].seconds(remainder), models[holder].per_sample)
    capacity = [limit // quantum for limit in limits]
    capacity[holder] = (limits[holder] - remainder) // quantum
    counts = _fill(units, shifted, capacity, quantum)
    if counts is None:
        return None
    sizes = [count * quantum for count in counts]
    sizes[holder] += remainder
    return sizes


def _fill(units: int, models: Sequence[CostModel], capacity: Sequence[int], quantum: int) -> list[int] | None:
    if sum(capacity) < units:
        return None
    counts = _quanta_below(_water_level(units, models, capacity, quantum), models, capacity, quantum)
    remaining = units - sum(counts)
    ends = [(models[i].seconds((counts[i] + 1) * quantum), i) for i in range(len(models)) if counts[i] < capacity[i]]
    heapq.heapify(ends)
    for _ in range(remaining):
        _, i = heapq.heappop(ends)
        counts[i] += 1
        if counts[i] < capacity[i]:
            heapq.heappush(ends, (models[i].seconds((counts[i] + 1) * quantum), i))
    return counts


def _water_level(units: int, models: Sequence[CostModel], capacity: Sequence[int], quantum: int) -> float:
    """Return a level just below the one where `units` fit; each worker fills linearly from overhead to capacity."""
    changes = []
    for model, max_count in zip(models, capacity, strict=True):
        speed = 1.0 / (model.per_sample * quantum)
        changes += [(model.overhead, speed), (model.seconds(max_count * quantum), -speed)]
    level = filled = speed = 0.0
    for next_level, change in sorted(changes):
        if speed > 0 and filled + speed * (next_level - level) >= units:
            level += (units - filled) / speed
            break
        filled += speed * (next_level - level)
        level, speed = next_level, speed + change
    return level * (1 - _ROUNDING)


def _quanta_below(level: float, models: Sequence[CostModel], capacity: Sequence[int], quantum: int) -> list[int]:
    """Return the number of quanta that each worker completes by time `level`."""
    counts = []
    for model, max_count in zip(models, capacity, strict=True):
        count = math.floor(min(float(max_count), max(0.0, (level - model.overhead) / (model.per_sample * quantum))))
        while count > 0 and model.seconds(count * quantum) > level:
            count -= 1
        while count < max_count and model.seconds((count + 1) * quantum) <= level:
            count += 1
        counts.append(count)
    return counts


def _makespan(models: Sequence[CostModel], sizes: Sequence[int]) -> float:
    return max(model.seconds(size) for model, size in zip(models, sizes, strict=True) if size > 0)


def _check(total: int, models: Sequence[CostModel], limits: Sequence[int], quantum: int) -> None:
    if total < 1 or quantum < 1 or not models or len(limits) != len(models):
        raise InfeasibleBatchError(
            f"cannot split {total} samples in quanta of {quantum} among {len(models)} workers with {len(limits)} caps",
            expected="a positive total and quantum and one cap for each worker",
        )
    for model in models:
        if not (math.isfinite(model.overhead) and model.overhead >= 0 and 0 < model.per_sample < math.inf):
            raise InfeasibleBatchError(f"invalid cost {model}", expected="finite overhead >= 0 and per_sample > 0")


def _infeasible(total: int, limits: Sequence[int], quantum: int) -> InfeasibleBatchError:
    return InfeasibleBatchError(
        f"a global batch of {total} does not fit caps {list(limits)} in quanta of {quantum}",
        remedy="raise a cap, add a worker or reduce the global batch size",
    )


ABSENT = 1e9  # sentinel overhead, in seconds, of a worker that must get no samples


def water_fill_fractional(total: float, overhead: FloatArray, per_sample: FloatArray, limit: FloatArray) -> FloatArray:
    """Return fractional water-filling batch sizes; all arrays have shape (..., workers).

    With workers sorted by overhead, the water level is the minimum over all prefixes: adding a worker helps exactly
    when its overhead is below the level.
    """

    def allocate(remaining: FloatArray, free: BoolArray) -> FloatArray:
        offset = np.where(free, overhead, ABSENT)
        order = np.argsort(offset, axis=-1)
        speed = 1.0 / _gather(per_sample, order)
        lost = np.cumsum(_gather(offset, order) * speed, axis=-1)
        level = ((remaining + lost) / np.cumsum(speed, axis=-1)).min(axis=-1, keepdims=True)
        sizes: FloatArray = np.maximum(level - offset, 0.0) / per_sample
        return sizes

    return _apply_limits(limit, total, allocate, overhead < ABSENT)


def scale_sizes(total: float, targets: FloatArray, limit: FloatArray) -> FloatArray:
    """Return sizes proportional to `targets` (..., workers), within the limits if `total` fits."""

    def allocate(remaining: FloatArray, free: BoolArray) -> FloatArray:
        wanted = np.where(free, targets, 0.0)
        together = wanted.sum(axis=-1, keepdims=True)
        return wanted * (remaining / np.where(together > 0, together, 1.0))

    return _apply_limits(limit, total, allocate, targets > 0)


def _apply_limits(
    limit: FloatArray, total: float, allocate: Callable[[FloatArray, BoolArray], FloatArray], active: BoolArray
) -> FloatArray:
    """Clamp workers to their limits and redistribute the excess, which can only increase the other sizes."""
    remaining = np.full((*active.shape[:-1], 1), float(total))
    sizes = allocate(remaining, active)
    if not (sizes > limit).any():
        return sizes
    full = np.zeros_like(active)
    while True:
        over = (sizes > limit) & ~full
        # The last unclamped workers take the remainder even if it exceeds their limits.
        over &= (active & ~full & ~over).any(axis=-1, keepdims=True)
        if not over.any():
            return sizes
        full |= over
        remaining = np.maximum(total - np.where(full, limit, 0.0).sum(axis=-1, keepdims=True), 0.0)
        sizes = np.where(full, limit, allocate(remaining, active & ~full))


def round_sizes(total: int, sizes: FloatArray) -> IntArray:
    """Round `sizes` (..., workers) to sum to `total` by the largest remainder method; sizes below 0.5 become 0."""
    sizes = np.where(sizes < np.minimum(0.5, sizes.max(axis=-1, keepdims=True)), 0.0, sizes)
    sizes = sizes * (total / sizes.sum(axis=-1, keepdims=True))
    floor = np.floor(sizes)
    order = np.argsort(floor - sizes, axis=-1, kind="stable")
    rank = np.argsort(order, axis=-1)
    rounded: IntArray = (floor + (rank < total - floor.sum(axis=-1, keepdims=True))).astype(np.int64)
    return rounded


def _gather(values: FloatArray, order: npt.NDArray[np.int64]) -> FloatArray:
    # Plain indexing is several times faster for a single swarm, where planning is on the critical path.
    return values[order] if values.ndim == 1 else np.take_along_axis(values, order, axis=-1)
