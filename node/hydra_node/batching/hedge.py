"""Shares that allow for late workers: the best on average over the overheads of the newest steps.

A step ends with its slowest worker, so one whose overhead varies much is better given a little less, or nothing.
The average time of the slowest is smallest where every worker is the last one with a probability in proportion to its
speed (the derivative of the average by a share is the cost of a sample times that probability). Each worker gets a
margin on top of its mean overhead; each plan moves the margins a stride towards that point.
"""

from dataclasses import dataclass

import numpy as np

from hydra_node.batching.water_filling import ABSENT, Floats, Truths, level_shares
from hydra_node.batching.worker_index import Columns

_STRIDE = 0.1


@dataclass(frozen=True, slots=True)
class Hedged:
    """Fractional shares, and for each worker: whether it is better left out, by how many seconds a step is shorter
    without it, and how much more often than it should it was the last one."""

    shares: Floats
    left_out: Truths
    gain: Floats
    lateness: Floats


class Hedge(Columns):
    """Margins of swarms that are planned side by side; arrays end in the workers' axis."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.margin = np.zeros(shape)

    def plan(
        self, total: int, present: Truths, *, overheads: Floats, mean: Floats, per_sample: Floats, limit: Floats
    ) -> Hedged:
        """Shares of `total`, given the newest overheads (..., steps, workers) and what a sample costs now."""
        speed = 1.0 / per_sample
        shares = level_shares(total, np.where(present, mean + self.margin, ABSENT), per_sample, limit)
        times = _Times(overheads, shares, per_sample)
        free = np.where((shares > 0) & (shares < limit), speed, 0.0)
        together = free.sum(axis=-1, keepdims=True)
        lateness = times.is_last - free / np.where(together > 0, together, 1.0)
        self.margin = np.where(shares > 0, self.margin + _STRIDE * times.mean * lateness, self.margin)

        first = times.gain_without(shares, free)
        left_out = ~present | _best(first)
        shares = level_shares(total, np.where(left_out, ABSENT, mean + self.margin), per_sample, limit)
        free = np.where((shares > 0) & (shares < limit), speed, 0.0)
        left_out |= _best(_Times(overheads, shares, per_sample).gain_without(shares, free))
        shares = level_shares(total, np.where(left_out, ABSENT, mean + self.margin), per_sample, limit)
        return Hedged(shares, left_out & present, first, lateness)


def _best(gain: Floats) -> Truths:
    """The worker whose absence helps most, if any does."""
    best: Truths = (gain > 0) & (gain == gain.max(axis=-1, keepdims=True))
    return best


class _Times:
    """How the newest steps would have gone with certain shares."""

    def __init__(self, overheads: Floats, shares: Floats, per_sample: Floats) -> None:
        self._times = np.where((shares > 0)[..., None, :], overheads + (per_sample * shares)[..., None, :], 0.0)
        self._slowest = self._times.max(axis=-1, keepdims=True)
        self._last = self._times == self._slowest
        self._steps = overheads.shape[-2]
        self.is_last = self._last.sum(axis=-2) / self._steps
        self.mean = self._slowest.sum(axis=-2) / self._steps

    def gain_without(self, shares: Floats, free: Floats) -> Floats:
        """Seconds that an average step is shorter when a worker is left out and the others do its share.

        `free` are the speeds of those who can do more, in samples a second.
        """
        second = np.where(self._last, 0.0, self._times).max(axis=-1, keepdims=True)
        waited = (self._last * (self._slowest - second)).sum(axis=-2) / self._steps
        others = free.sum(axis=-1, keepdims=True) - free
        possible = (shares > 0) & (others > 1e-9)
        return np.where(possible, waited - shares / np.where(possible, others, 1.0), 0.0)
