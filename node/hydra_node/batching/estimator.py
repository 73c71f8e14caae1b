"""Online estimation of each worker's linear cost model: seconds = overhead + seconds per sample x samples."""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray
from hydra_node.batching.worker_index import WorkerIndexed

WINDOW = 60  # steps of overhead history

_MIN_COST = 1e-8
_MIN_GAIN = 0.3
_NOISE = 0.08
_THRASHING = np.log(3.9)
_LIMIT_RELAXATION = 1.0002
_LIMIT_TTL_STEPS = 8  # base lifetime of an inferred memory limit; afterwards larger batches are probed again
_LIMIT_TTL_GROWTH = 3.0
_MAX_STRIKES = 10
_PRECISION = 0.06
_PROBE_FRACTION = 0.3
_IDLE_DECAY = 0.02


class CostEstimator(WorkerIndexed):
    """Per-worker cost estimates; NaN for a worker that has not been observed.

    `log_cost` is the smoothed log of seconds per sample, `measured` its latest measurement, `innovation` the difference
    between measurement and prediction, and `limit` the largest local batch that appears to fit in memory.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.log_cost = np.full(shape, np.nan)
        self.measured = np.full(shape, np.nan)
        self.innovation = np.zeros(shape)
        self.limit = np.full(shape, np.inf)
        self._fitted = np.zeros(shape)
        self._too_large = np.full(shape, np.inf)
        self._last_size = np.zeros(shape)
        self._strikes = np.zeros(shape)
        self._limit_expiry = np.zeros(shape)
        self._overheads = np.full((*shape[:-1], WINDOW, shape[-1]), np.nan)
        self._steps = 0
        self._expected: tuple[FloatArray, FloatArray, FloatArray] | None = None

    def observe(self, samples: IntArray, compute_seconds: FloatArray, overhead_seconds: FloatArray) -> None:
        """Update the estimates from one step; NaN marks a missing measurement."""
        worked = (samples > 0) & (compute_seconds > 0)
        per_sample = np.where(worked, compute_seconds, 1.0) / np.maximum(samples, 1)
        measured = np.log(np.maximum(per_sample, _MIN_COST))
        known = ~np.isnan(self.log_cost)
        self.innovation = innovation = np.where(worked & known, measured - self.log_cost, 0.0)
        thrashes = (innovation > _THRASHING) & (samples > self._fitted)
        self._update_limit(samples, worked, thrashes, innovation < -_THRASHING)

        # Adaptive gain: smooth small deviations as noise, but track large ones immediately.
        learns = worked & ~thrashes
        gain = np.maximum(_MIN_GAIN, innovation**2 / (innovation**2 + _NOISE**2))
        self.log_cost = np.where(learns, np.where(known, self.log_cost + gain * innovation, measured), self.log_cost)
        self.measured = np.where(learns, measured, self.measured)
        self._decay_idle(worked)
        self._overheads[..., self._steps % WINDOW, :] = overhead_seconds
        self._steps += 1
        self._expected = None

    def _update_limit(self, samples: IntArray, worked: BoolArray, thrashes: BoolArray, recovers: BoolArray) -> None:
        """Infer memory limits: a batch larger than any that fit, and several times slower per sample, thrashed.

        The limit lies between the largest batch that fit and the smallest that did not. It is probed from below,
        because overshooting costs far more than undershooting. Transient contention looks the same, so a single
        strike expires quickly and each further strike triples the limit's lifetime.
        """
        fits = worked & ~thrashes
        recovered = fits & recovers & (self._last_size > samples)
        oversized = np.where(thrashes, samples, np.where(recovered, self._last_size, np.inf))
        self._too_large = np.minimum(self._too_large * _LIMIT_RELAXATION, oversized)
        self._fitted = np.where(fits, np.where(recovers, samples, np.maximum(self._fitted, samples)), self._fitted)
        strikes = np.isfinite(oversized)
        self._strikes = np.minimum(self._strikes + strikes, _MAX_STRIKES)
        expiry = self._steps + _LIMIT_TTL_STEPS * _LIMIT_TTL_GROWTH**self._strikes
        self._limit_expiry = np.where(strikes, expiry, self._limit_expiry)
        disproved = self._too_large <= self._fitted
        self._strikes = np.where(disproved, 0.0, self._strikes)
        expired = disproved | (self._steps >= self._limit_expiry)
        self._too_large = np.where(expired, np.inf, self._too_large)
        between = self._too_large - self._fitted
        self.limit = np.where(
            between > _PRECISION * self._fitted + 1, self._fitted + between * _PROBE_FRACTION, self._fitted
        )
        self._last_size = np.where(worked, samples, self._last_size)

    def _decay_idle(self, worked: BoolArray) -> None:
        """Decay the cost of slow, idle workers toward the mean, so that they are eventually tried again."""
        known = ~np.isnan(self.log_cost)
        counts = known.sum(axis=-1, keepdims=True)
        average = np.where(known, self.log_cost, 0.0).sum(axis=-1, keepdims=True) / np.maximum(counts, 1)
        slow = known & ~worked & (self.log_cost > average)
        self.log_cost = np.where(slow, self.log_cost + _IDLE_DECAY * (average - self.log_cost), self.log_cost)

    def expected(self) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the log cost per sample, the mean overhead and the recent overheads (..., steps, workers).

        Missing values are imputed; an unobserved worker gets the median of the others.
        """
        if self._expected is None:
            recent, mean = self._recent()
            mean = _impute(mean)
            gapless = np.where(np.isnan(recent), mean[..., None, :], recent)
            self._expected = _impute(self.log_cost), mean, gapless
        return self._expected

    def _reindex(self, indices: IntArray, fresh: WorkerIndexed) -> None:
        super()._reindex(indices, fresh)
        self._expected = None

    def _recent(self) -> tuple[FloatArray, FloatArray]:
        """Return the recent overheads (..., steps, workers) and their means; NaN for unobserved workers."""
        recent = self._overheads[..., : min(max(self._steps, 1), WINDOW), :]
        seen = ~np.isnan(recent)
        if seen.all():
            return recent, recent.mean(axis=-2)
        counts = seen.sum(axis=-2)
        means = np.where(seen, recent, 0.0).sum(axis=-2) / np.where(counts, counts, np.nan)
        return np.where(seen, recent, means[..., None, :]), means


def _impute(values: FloatArray) -> FloatArray:
    unknown = np.isnan(values)
    if not unknown.any():
        return values
    # Without any observation, assume identical workers.
    known = np.where(unknown.all(axis=-1, keepdims=True), 0.0, values)
    return np.where(unknown, np.nanmedian(known, axis=-1, keepdims=True), values)
