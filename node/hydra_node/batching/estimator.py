"""Each worker's cost as a line, followed from step to step: seconds = overhead + seconds per sample x samples.

All arrays end in the workers' axis; axes before it, if any, are swarms that are followed side by side.
"""

import numpy as np
import numpy.typing as npt

from hydra_node.batching.water_filling import Floats, Truths, Whole
from hydra_node.batching.worker_index import Columns

WINDOW = 60
"""How many of the newest overheads are remembered."""

_FASTEST = 1e-8
_LEAST_GAIN = 0.3
_NOISE = 0.08
_THRASHING = np.log(3.9)
_FORGETTING = 1.0002
_FIRST_DOUBT = 8
"""Steps for which a first sign of a full memory counts, times the factor below; then larger shares are tried again."""
_DOUBT_GROWS = 3.0
_MOST_SIGNS = 10
_PRECISION = 0.06
_CAUTION = 0.3
_FORGIVING = 0.02


class CostEstimator(Columns):
    """What is known of each worker's cost; NaN for a worker that was never seen.

    `log_cost` is the logarithm of the seconds per sample, `measured` the newest single measurement of it, `surprise`
    how far that was from what was expected, `limit` the largest share that seems to fit into the worker's memory.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.log_cost = np.full(shape, np.nan)
        self.measured = np.full(shape, np.nan)
        self.surprise = np.zeros(shape)
        self.limit = np.full(shape, np.inf)
        self._fitted = np.zeros(shape)
        self._too_large = np.full(shape, np.inf)
        self._newest = np.zeros(shape)
        self._signs = np.zeros(shape)
        self._doubted_until = np.zeros(shape)
        self._overheads = np.full((*shape[:-1], WINDOW, shape[-1]), np.nan)
        self._steps = 0
        self._expected: tuple[Floats, Floats, Floats] | None = None

    def observe(self, samples: Whole, compute_seconds: Floats, overhead_seconds: Floats) -> None:
        """Takes what the workers measured in a step; NaN where one measured nothing."""
        worked = (samples > 0) & (compute_seconds > 0)
        per_sample = np.where(worked, compute_seconds, 1.0) / np.maximum(samples, 1)
        measured = np.log(np.maximum(per_sample, _FASTEST))
        known = ~np.isnan(self.log_cost)
        self.surprise = surprise = np.where(worked & known, measured - self.log_cost, 0.0)
        thrashes = (surprise > _THRASHING) & (samples > self._fitted)
        self._note_memory(samples, worked, thrashes, surprise < -_THRASHING)

        # Small differences are noise and averaged; large ones are a change and believed at once.
        learns = worked & ~thrashes
        gain = np.maximum(_LEAST_GAIN, surprise**2 / (surprise**2 + _NOISE**2))
        self.log_cost = np.where(learns, np.where(known, self.log_cost + gain * surprise, measured), self.log_cost)
        self.measured = np.where(learns, measured, self.measured)
        self._forgive(worked)
        self._overheads[..., self._steps % WINDOW, :] = overhead_seconds
        self._steps += 1
        self._expected = None

    def _note_memory(self, samples: Whole, worked: Truths, thrashes: Truths, recovers: Truths) -> None:
        """A share larger than any that went well, and many times slower, did not fit into the memory.

        The limit lies between the largest share that fitted and the smallest that did not; it is searched from below,
        because a share that is too large costs far more than one that is too small. Other programs slow a machine just
        as much for a moment, so a sign that stays alone is forgotten soon, and each further one counts three times as
        long.
        """
        fits = worked & ~thrashes
        recovered = fits & recovers & (self._newest > samples)
        did_not = np.where(thrashes, samples, np.where(recovered, self._newest, np.inf))
        self._too_large = np.minimum(self._too_large * _FORGETTING, did_not)
        self._fitted = np.where(fits, np.where(recovers, samples, np.maximum(self._fitted, samples)), self._fitted)
        signs = np.isfinite(did_not)
        self._signs = np.minimum(self._signs + signs, _MOST_SIGNS)
        lasts = self._steps + _FIRST_DOUBT * _DOUBT_GROWS**self._signs
        self._doubted_until = np.where(signs, lasts, self._doubted_until)
        disproved = self._too_large <= self._fitted
        self._signs = np.where(disproved, 0.0, self._signs)
        over = disproved | (self._steps >= self._doubted_until)
        self._too_large = np.where(over, np.inf, self._too_large)
        between = self._too_large - self._fitted
        self.limit = np.where(between > _PRECISION * self._fitted + 1, self._fitted + between * _CAUTION, self._fitted)
        self._newest = np.where(worked, samples, self._newest)

    def _forgive(self, worked: Truths) -> None:
        """Who had nothing to do for long, because it was slow, counts as average in the end and is tried again."""
        known = ~np.isnan(self.log_cost)
        counts = known.sum(axis=-1, keepdims=True)
        average = np.where(known, self.log_cost, 0.0).sum(axis=-1, keepdims=True) / np.maximum(counts, 1)
        slow = known & ~worked & (self.log_cost > average)
        self.log_cost = np.where(slow, self.log_cost + _FORGIVING * (average - self.log_cost), self.log_cost)

    def expected(self) -> tuple[Floats, Floats, Floats]:
        """Log cost of a sample, mean overhead and the newest overheads (..., steps, workers), without gaps.

        A worker that was never seen counts as the median of those that were.
        """
        if self._expected is None:
            newest, mean = self._recent()
            mean = _filled(mean)
            gapless = np.where(np.isnan(newest), mean[..., None, :], newest)
            self._expected = _filled(self.log_cost), mean, gapless
        return self._expected

    def _choose(self, places: npt.NDArray[np.int64], fresh: Columns) -> None:
        super()._choose(places, fresh)
        self._expected = None

    def _recent(self) -> tuple[Floats, Floats]:
        """The newest overheads (..., steps, workers) and their means; NaN for workers never seen."""
        newest = self._overheads[..., : min(max(self._steps, 1), WINDOW), :]
        seen = ~np.isnan(newest)
        if seen.all():
            return newest, newest.mean(axis=-2)
        counts = seen.sum(axis=-2)
        means = np.where(seen, newest, 0.0).sum(axis=-2) / np.where(counts, counts, np.nan)
        return np.where(seen, newest, means[..., None, :]), means


def _filled(values: Floats) -> Floats:
    unknown = np.isnan(values)
    if not unknown.any():
        return values
    # Where nobody is known, all are alike.
    known = np.where(unknown.all(axis=-1, keepdims=True), 0.0, values)
    return np.where(unknown, np.nanmedian(known, axis=-1, keepdims=True), values)
