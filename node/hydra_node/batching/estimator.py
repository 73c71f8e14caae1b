"""Online estimation of each worker's linear cost model: seconds = overhead + seconds per sample x samples."""

import numpy as np

from hydra_node.batching.water_filling import BoolArray, FloatArray, IntArray
from hydra_node.batching.worker_index import WorkerIndexed

WINDOW = 60  # steps of history

_MIN_COST = 1e-8
_MIN_GAIN = 0.3
_MIN_CHANGE, _MAX_CHANGE = 0.08, 0.6
_MAX_JUMP = np.log(3.5)
_OUTLIER_QUANTILE = 0.9
_MAX_FIRST_DELAY = 0.5  # of the compute time
_THRASHING = np.log(3.9)
_LIMIT_RELAXATION = 1.0002
_FIRST_LIMIT_TTL_STEPS = 1
_LIMIT_TTL_STEPS = 8  # base lifetime of an inferred memory limit; afterwards larger batches are probed again
_LIMIT_TTL_GROWTH = 3.0
_MAX_STRIKES = 10
_PRECISION = 0.06
_PROBE_FRACTION = 0.3
_RECENT_STEPS = 4
_OUTDATED = 2.0  # times the largest recent value
_NOISE_PER_ERROR = 2.6
_MIN_GROWTH = 0.3  # of a batch, to show how the time depends on it
_MAX_NOISE = 0.26  # above it, a few growing batches show nothing
_MAX_WARM_UP = 0.3  # of a log cost
_MAX_SAVING = 0.5  # of the log cost per sample, relative to the log growth


class CostEstimator(WorkerIndexed):
    """Per-worker cost estimates; NaN for a worker that has not been observed.

    `log_cost` is the smoothed log of seconds per sample, `measured` its latest measurement, `innovation` the difference
    between measurement and prediction, `fitted` the largest local batch that has run at that cost, and `limit` the
    largest that appears to fit in memory.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.log_cost = np.full(shape, np.nan)
        self.measured = np.full(shape, np.nan)
        self.innovation = np.zeros(shape)
        self.limit = np.full(shape, np.inf)
        self.fitted = np.zeros(shape)
        self._too_large = np.full(shape, np.inf)
        self._strikes = np.zeros(shape)
        self._limit_expiry = np.zeros(shape)
        self._overheads, self._sends, self._deviations, self._savings = (
            np.full((*shape[:-1], WINDOW, shape[-1]), np.nan) for _ in range(4)
        )
        self._steps = 0
        self._compute, self._samples = np.zeros(shape), np.zeros(shape)
        self._expected: tuple[FloatArray, FloatArray, FloatArray] | None = None

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        """Update the estimates from one step's times in seconds; NaN marks a missing measurement."""
        worked = (samples > 0) & (compute > 0)
        per_sample = np.where(worked, compute, 1.0) / np.maximum(samples, 1)
        measured = np.log(np.maximum(per_sample, _MIN_COST))
        known = ~np.isnan(self.log_cost)
        max_jump = np.where(self.innovation > _MAX_JUMP, np.inf, _MAX_JUMP)
        self.innovation = innovation = np.where(worked & known, measured - self.log_cost, 0.0)
        unprecedented = samples > (1 + _MIN_GROWTH) * self.fitted
        thrashes = (innovation > _THRASHING) & (samples > self.fitted)
        self._update_limit(samples, worked, thrashes, innovation < -_THRASHING)

        # Adaptive gain: smooth deviations within the noise, but track large ones immediately. A drastic slowdown counts
        # in full only when it repeats, so that the worker keeps enough samples to be measured again.
        learns = worked & ~thrashes
        change = np.clip(4 * self.error, _MIN_CHANGE, _MAX_CHANGE)
        gain = np.maximum(_MIN_GAIN, innovation**2 / (innovation**2 + change**2))
        updated = np.where(known, self.log_cost + np.minimum(gain * innovation, max_jump), measured)
        # A batch that thrashed says nothing about the cost, which follows the others' instead, as after their warm-up.
        common = _quantile(np.where(learns, updated - self.log_cost, np.nan)[..., None], 0.5)[..., 0]
        self.log_cost = np.where(learns, updated, self.log_cost + thrashes * np.nan_to_num(common))

        row = self._steps % WINDOW
        # Only a worker's largest batch yet is evidence. Other changes tend to follow its load, which distorts the cost.
        growth = np.log(np.maximum(samples, 1) / np.maximum(self._samples, 1))
        grew = learns & (self._samples > 0) & unprecedented
        saved = self.measured - measured
        # In the second step, what the other workers saved too is due to their warm-up and not to the growth.
        shared = np.fmin.reduce(np.where(learns & (growth <= 0), saved, np.nan), axis=-1, keepdims=True)
        if self._steps == 1:
            saved -= np.nan_to_num(shared).clip(0.0, _MAX_WARM_UP)
        np.divide(saved, growth, out=self._savings[..., row, :], where=grew)
        self.measured = np.where(learns, measured, self.measured)
        self._samples = np.where(learns, samples, 0.0)
        self._overheads[..., row, :], self._sends[..., row, :] = overhead, send
        # Subtracting a neighbor's innovation removes changes that affect all workers alike.
        compared = np.where(worked & known, innovation, np.nan)
        self._deviations[..., row, :] = np.abs(compared - np.roll(compared, 1, axis=-1))
        self._compute = np.where(worked, compute, 0.0)
        self._steps += 1
        self._expected = None

    @property
    def error(self) -> FloatArray:
        """The standard error of the log costs (..., 1); zero until two workers have been measured twice.

        It follows from the median deviation of the whole swarm, which outliers and single workers barely move. For
        Gaussian noise, that median is about one standard deviation, and smoothing halves the error.
        """
        deviations = self._deviations[..., : max(self._steps, 1), :].reshape(*self.shape[:-1], -1, 1)
        return 0.5 * np.nan_to_num(_quantile(deviations, 0.5)[..., 0])

    @property
    def noise(self) -> FloatArray:
        """The standard deviation of the log ratio of two equal workers' compute times in one step (..., 1)."""
        return _NOISE_PER_ERROR * self.error

    @property
    def is_proportional(self) -> BoolArray:
        """Whether growing batches have shown that the compute time is proportional to the batch size (..., 1)."""
        saving = _quantile(self._savings.reshape(*self.shape[:-1], -1, 1), 0.5)[..., 0]
        return (saving < _MAX_SAVING) & (self.noise < _MAX_NOISE)

    def least_overhead(self) -> FloatArray:
        """Return each worker's least recent overhead plus its least recent send time, which no short pause affects.

        In a step without a report, a worker gets the median of the others.
        """
        recent = np.stack([self._recent(self._overheads), self._recent(self._sends)])
        typical = _quantile(recent[..., None], 0.5)[..., 0]
        least = np.fmin.reduce(np.where(np.isnan(recent), typical, recent), axis=-2)
        total: FloatArray = np.nan_to_num(least).sum(axis=0)
        return total

    def _update_limit(self, samples: IntArray, worked: BoolArray, thrashes: BoolArray, recovers: BoolArray) -> None:
        """Infer memory limits: a batch larger than any that fit, and several times slower per sample, thrashed.

        The limit lies between the largest batch that fit and the smallest that did not. It is probed from below,
        because overshooting costs far more than undershooting. Transient contention looks the same, so a single
        strike expires quickly and each further strike triples the limit's lifetime.
        """
        fits = worked & ~thrashes
        self._too_large = np.minimum(self._too_large * _LIMIT_RELAXATION, np.where(thrashes, samples, np.inf))
        self.fitted = np.where(fits, np.where(recovers, samples, np.maximum(self.fitted, samples)), self.fitted)
        self._strikes = np.minimum(self._strikes + thrashes, _MAX_STRIKES)
        ttl = np.where(self._strikes > 1, _LIMIT_TTL_STEPS * _LIMIT_TTL_GROWTH**self._strikes, _FIRST_LIMIT_TTL_STEPS)
        self._limit_expiry = np.where(thrashes, self._steps + ttl, self._limit_expiry)
        disproved = self._too_large <= self.fitted
        self._strikes = np.where(disproved, 0.0, self._strikes)
        expired = disproved | (self._steps >= self._limit_expiry)
        self._too_large = np.where(expired, np.inf, self._too_large)
        between = self._too_large - self.fitted
        self.limit = np.where(
            between > _PRECISION * self.fitted + 1, self.fitted + between * _PROBE_FRACTION, self.fitted
        )

    def expected(self) -> tuple[FloatArray, FloatArray, FloatArray]:
        """Return the log cost per sample, the mean overhead and the recent overheads (..., steps, workers).

        Overheads include the send time. An unobserved worker gets the median of the others.
        """
        if self._expected is None:
            recent = self._clean(self._overheads) + self._clean(self._sends)
            self._expected = _impute(self.log_cost), recent.mean(axis=-2), recent
        return self._expected

    def _reindex(self, indices: IntArray, fresh: WorkerIndexed) -> None:
        super()._reindex(indices, fresh)
        self._expected = None

    def _recent(self, history: FloatArray) -> FloatArray:
        return history[..., (self._steps - 1 - np.arange(_RECENT_STEPS)) % WINDOW, :]

    def _clean(self, history: FloatArray) -> FloatArray:
        """Return times (..., steps, workers) without outliers and gaps.

        A worker's largest times are lowered to its next ones (winsorized). A worker with only one is compared with the
        other workers instead. Times far above all of its recent ones belong to a slow phase that has ended.
        """
        outdated = history > _OUTDATED * np.fmax.reduce(self._recent(history), axis=-2, keepdims=True)
        history = np.where(outdated, np.nan, history)[..., : max(self._steps, 1), :]
        seen = ~np.isnan(history)
        counts = seen.sum(axis=-2, keepdims=True)
        ceiling = _quantile(history, _OUTLIER_QUANTILE)
        plausible = _quantile((ceiling + _MAX_FIRST_DELAY * self._compute[..., None, :]).swapaxes(-1, -2), 0.5)
        history = np.minimum(history, np.where(counts > 1, ceiling, plausible))
        means = np.where(seen, history, 0.0).sum(axis=-2, keepdims=True) / np.where(counts, counts, np.nan)
        return np.where(seen, history, _impute(means))


def _quantile(values: FloatArray, fraction: float) -> FloatArray:
    """Return the lower quantile of the non-NaN values along the second last axis, which is kept."""
    last = np.maximum((~np.isnan(values)).sum(axis=-2, keepdims=True) - 1, 0)
    return np.take_along_axis(np.sort(values, axis=-2), (fraction * last).astype(np.int64), axis=-2)


def _impute(values: FloatArray) -> FloatArray:
    unknown = np.isnan(values)
    if not unknown.any():
        return values
    # Without any observation, assume identical workers.
    known = np.where(unknown.all(axis=-1, keepdims=True), 0.0, values)
    return np.where(unknown, np.nanmedian(known, axis=-1, keepdims=True), values)
