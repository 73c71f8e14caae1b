"""Exact integer water-filling: the shares that end soonest."""

import heapq
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from hydra_node.errors import HydraError

Floats = npt.NDArray[np.float64]
Whole = npt.NDArray[np.int64]
Truths = npt.NDArray[np.bool_]

_ROUNDING = 1e-9


@dataclass(frozen=True, slots=True)
class CostModel:
    """Predicted time of a share: `overhead` seconds plus `per_sample` seconds for each sample."""

    overhead: float
    per_sample: float

    def seconds(self, samples: int) -> float:
        """Predicted seconds for a share of `samples`."""
        return self.overhead + self.per_sample * samples


class ImpossibleSharesError(HydraError):
    """No shares can add up to the batch under the given limits."""


def water_fill(
    total: int, models: Sequence[CostModel], caps: Sequence[int] | None = None, quantum: int = 1
) -> list[int]:
    """Shares that add up to `total` and minimise the time of the slowest worker that has any.

    Each share is a multiple of `quantum`, but that one worker also takes the rest `total % quantum`, and no
    share is above its cap. Ties go to the earlier worker, so the result depends on nothing else.

    The cost of every worker rises with its share, so handing out the quanta one at a time, each to whoever
    would then end soonest, is optimal (the exchange argument for separable min-max allocation: Ibaraki and
    Katoh, Resource Allocation Problems, 1988). The first quanta are handed out in one go, up to
    the water level.
    """
    limits = [total] * len(models) if caps is None else [min(total, cap) for cap in caps]
    _check(total, models, limits, quantum)
    if total % quantum == 0:
        counts = _fill(total // quantum, models, [limit // quantum for limit in limits], quantum)
        if counts is None:
            raise _too_tight(total, limits, quantum)
        return [count * quantum for count in counts]
    best: tuple[float, list[int]] | None = None
    for holder in range(len(models)):
        shares = _with_rest(total, quantum, models, limits, holder=holder)
        if shares is None:
            continue
        slowest = _slowest(models, shares)
        if best is None or slowest < best[0]:
            best = (slowest, shares)
    if best is None:
        raise _too_tight(total, limits, quantum)
    return best[1]


def _with_rest(
    total: int, quantum: int, models: Sequence[CostModel], limits: Sequence[int], *, holder: int
) -> list[int] | None:
    """The best shares when worker `holder` takes the rest that is smaller than a quantum."""
    units, rest = divmod(total, quantum)
    if limits[holder] < rest:
        return None
    shifted = list(models)
    shifted[holder] = CostModel(models[holder].seconds(rest), models[holder].per_sample)
    room = [limit // quantum for limit in limits]
    room[holder] = (limits[holder] - rest) // quantum
    counts = _fill(units, shifted, room, quantum)
    if counts is None:
        return None
    shares = [count * quantum for count in counts]
    shares[holder] += rest
    return shares


def _fill(units: int, models: Sequence[CostModel], room: Sequence[int], quantum: int) -> list[int] | None:
    if sum(room) < units:
        return None
    counts = _below(_level(units, models, room, quantum), models, room, quantum)
    left = units - sum(counts)
    ends = [(models[i].seconds((counts[i] + 1) * quantum), i) for i in range(len(models)) if counts[i] < room[i]]
    heapq.heapify(ends)
    for _ in range(left):
        _, i = heapq.heappop(ends)
        counts[i] += 1
        if counts[i] < room[i]:
            heapq.heappush(ends, (models[i].seconds((counts[i] + 1) * quantum), i))
    return counts


def _level(units: int, models: Sequence[CostModel], room: Sequence[int], quantum: int) -> float:
    """A water level just under the one where `units` fit: every worker fills evenly from its overhead to its room."""
    changes = []
    for model, most in zip(models, room, strict=True):
        speed = 1.0 / (model.per_sample * quantum)
        changes += [(model.overhead, speed), (model.seconds(most * quantum), -speed)]
    level = filled = speed = 0.0
    for next_level, change in sorted(changes):
        if speed > 0 and filled + speed * (next_level - level) >= units:
            level += (units - filled) / speed
            break
        filled += speed * (next_level - level)
        level, speed = next_level, speed + change
    return level * (1 - _ROUNDING)


def _below(level: float, models: Sequence[CostModel], room: Sequence[int], quantum: int) -> list[int]:
    """How many quanta of each worker end before or at `level`."""
    counts = []
    for model, most in zip(models, room, strict=True):
        count = math.floor(min(float(most), max(0.0, (level - model.overhead) / (model.per_sample * quantum))))
        while count > 0 and model.seconds(count * quantum) > level:
            count -= 1
        while count < most and model.seconds((count + 1) * quantum) <= level:
            count += 1
        counts.append(count)
    return counts


def _slowest(models: Sequence[CostModel], shares: Sequence[int]) -> float:
    return max(model.seconds(share) for model, share in zip(models, shares, strict=True) if share > 0)


def _check(total: int, models: Sequence[CostModel], limits: Sequence[int], quantum: int) -> None:
    if total < 1 or quantum < 1 or not models or len(limits) != len(models):
        raise ImpossibleSharesError(
            f"cannot share {total} samples in quanta of {quantum} among {len(models)} workers with {len(limits)} caps",
            expected="a positive total and quantum and one cap for each worker",
        )
    for model in models:
        if not (math.isfinite(model.overhead) and model.overhead >= 0 and 0 < model.per_sample < math.inf):
            raise ImpossibleSharesError(
                f"{model} is not a cost", expected="a finite overhead >= 0 and a finite cost of a sample > 0"
            )


def _too_tight(total: int, limits: Sequence[int], quantum: int) -> ImpossibleSharesError:
    return ImpossibleSharesError(
        f"caps {list(limits)} in quanta of {quantum} hold less than the batch of {total}",
        remedy="raise a cap, admit another worker or make the batch smaller",
    )


ABSENT = 1e9
"""Overhead in seconds of a worker that is not to get anything."""


def level_shares(total: float, overhead: Floats, per_sample: Floats, limit: Floats) -> Floats:
    """Fractional water-filling of many swarms at once: (..., workers) in, shares of the same shape out.

    With the workers in the order of their overheads, the level is the lowest that any number of first workers reach:
    one more helps exactly as long as its overhead is below the level.
    """

    def share(left: Floats, free: Truths) -> Floats:
        offset = np.where(free, overhead, ABSENT)
        order = np.argsort(offset, axis=-1)
        speed = 1.0 / _in_order(per_sample, order)
        lost = np.cumsum(_in_order(offset, order) * speed, axis=-1)
        level = ((left + lost) / np.cumsum(speed, axis=-1)).min(axis=-1, keepdims=True)
        shares: Floats = np.maximum(level - offset, 0.0) / per_sample
        return shares

    return _under(limit, total, share, overhead < ABSENT)


def scaled_shares(total: float, wishes: Floats, limit: Floats) -> Floats:
    """Shares in proportion to `wishes` (..., workers), none above its limit as long as the limits hold `total`."""

    def share(left: Floats, free: Truths) -> Floats:
        wanted = np.where(free, wishes, 0.0)
        together = wanted.sum(axis=-1, keepdims=True)
        return wanted * (left / np.where(together > 0, together, 1.0))

    return _under(limit, total, share, wishes > 0)


def _under(limit: Floats, total: float, share: Callable[[Floats, Truths], Floats], takes: Truths) -> Floats:
    """Who would come above its limit gets the limit and the others share the rest, which only gives them more."""
    left = np.full((*takes.shape[:-1], 1), float(total))
    shares = share(left, takes)
    if not (shares > limit).any():
        return shares
    full = np.zeros_like(takes)
    while True:
        over = (shares > limit) & ~full
        # The last one takes what is left, whether it fits or not.
        over &= (takes & ~full & ~over).any(axis=-1, keepdims=True)
        if not over.any():
            return shares
        full |= over
        left = np.maximum(total - np.where(full, limit, 0.0).sum(axis=-1, keepdims=True), 0.0)
        shares = np.where(full, limit, share(left, takes & ~full))


def whole_shares(total: int, shares: Floats) -> Whole:
    """Integers close to `shares` (..., workers) that add up to `total`; who has less than half a sample gets none."""
    shares = np.where(shares < np.minimum(0.5, shares.max(axis=-1, keepdims=True)), 0.0, shares)
    shares = shares * (total / shares.sum(axis=-1, keepdims=True))
    floor = np.floor(shares)
    order = np.argsort(floor - shares, axis=-1, kind="stable")
    # The place of a worker in the order is the order of the order.
    rank = np.argsort(order, axis=-1)
    whole: Whole = (floor + (rank < total - floor.sum(axis=-1, keepdims=True))).astype(np.int64)
    return whole


def _in_order(values: Floats, order: npt.NDArray[np.int64]) -> Floats:
    # For a single swarm, whose members wait for the answer, plain indexing is several times faster.
    return values[order] if values.ndim == 1 else np.take_along_axis(values, order, axis=-1)
