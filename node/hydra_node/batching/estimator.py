"""Online estimation of each worker's linear cost model: seconds = overhead + seconds per sample x samples.

A worker with a small batch looks slow per sample if much of its time is such a fixed cost. Its estimate tells how much
of that appearance can be believed.
"""

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed, quantile

# The part of a compute time that does not shrink with the batch.


_CANDIDATES = np.geomspace(0.1, 1e6, 48)[:, None]  # fixed costs, in samples
_MARGIN = 7.0  # the excess loss at which a candidate is ruled out
_NOISE = 0.15  # of the log ratio of two compute times
_DECAY = 0.995


class FixedCost(WorkerIndexed):
    """Learns how the compute time follows the batch size, assuming that time ~ fixed cost + samples."""

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._loss = np.zeros((*shape[:-1], len(_CANDIDATES), shape[-1]))
        self._samples = np.zeros(shape, dtype=np.int64)
        self._compute = np.full(shape, np.nan)

    def observe(self, samples: IntArray, compute: FloatArray) -> None:
        """Score each candidate by how well it predicts the change since the previous step.

        Args:
            samples: Local batch sizes.
            compute: Seconds spent on them; NaN for an idle worker.
        """
        growth = np.log(compute / self._compute)[..., None, :]
        predicted = np.log((_CANDIDATES + samples[..., None, :]) / (_CANDIDATES + self._samples[..., None, :]))
        residual = growth - predicted
        # What all workers have in common, such as their warm-up, says nothing about the batch sizes.
        residual -= quantile(residual[..., None], 0.5)[..., 0]
        # Under the Cauchy loss, a pause counts against all candidates almost alike.
        loss = np.log1p((residual / _NOISE) ** 2)
        self._loss = _DECAY * self._loss + np.nan_to_num(loss)
        self._samples = samples
        self._compute = compute

    def estimates(self) -> tuple[FloatArray, FloatArray]:
        """Return the fixed cost that fits the swarm's times best, and the largest that they allow.

        Both are in samples and have the shape (..., 1). Without evidence, they are the extreme candidates.
        """
        loss = self._loss.sum(axis=-1, keepdims=True)
        fits = loss <= loss.min(axis=-2, keepdims=True) + _MARGIN
        return _CANDIDATES[loss.argmin(axis=-2), 0], np.where(fits, _CANDIDATES, 0.0).max(axis=-2)


def log_cost_at(share: FloatArray, fixed: FloatArray, samples: FloatArray, compute: FloatArray) -> FloatArray:
    """Convert the `compute` seconds of batches of `samples` to the log seconds per sample of a batch of `share`.

    `fixed` is the fixed cost in samples. The arguments are broadcast against each other.
    """
    seconds = compute * (fixed + share) / (fixed + samples)
    log_cost: FloatArray = np.log(seconds / share)
    return log_cost


# Online estimation of each worker's linear cost model: seconds = overhead + seconds per sample x samples.


WINDOW = 60  # steps of history

_MIN_COST = 1e-8  # seconds per sample
_ERROR_PER_DEVIATION = 0.4
_MIN_GAIN = 0.3
_MIN_CHANGE = 0.08
_MAX_CHANGE = 0.6
_MAX_JUMP = np.log(3.5)
_FEW_WORKERS = 3
_UNEQUAL = np.log(1.15)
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


class CostEstimator(WorkerIndexed):
    """Per-worker cost estimates; NaN for a worker that has not been observed.

    Part of a compute time does not shrink with the batch, so a small batch looks slow per sample, and a wrong estimate
    would confirm itself. Every time is therefore converted to the cost per sample at an equal share of the batch.

    Attributes:
        log_cost: The smoothed log of seconds per sample.
        measured: Its latest measurement.
        innovation: The difference between that measurement and its prediction.
        limit: The largest local batch that appears to fit in memory.
        steps: The number of observed steps.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.log_cost = np.full(shape, np.nan)
        self.measured = np.full(shape, np.nan)
        self.innovation = np.zeros(shape)
        self.limit = np.full(shape, np.inf)
        self.steps = 0
        self._fitted = np.zeros(shape)
        self._too_large = np.full(shape, np.inf)
        self._strikes = np.zeros(shape)
        self._thrashed = np.zeros(shape, dtype=bool)
        self._limit_expiry = np.zeros(shape)
        self._samples, self._computes, self._overheads, self._sends = (
            np.full((*shape[:-1], WINDOW, shape[-1]), np.nan) for _ in range(4)
        )
        self._log_costs = np.stack([self._computes] * 2)  # converted with the likely and the largest fixed cost
        self._fixed_cost = FixedCost(shape)
        self._unconverted = np.full(shape, np.nan)  # log seconds per sample of the latest batch that fit in memory
        self._compute = np.zeros(shape)
        self._expected: tuple[FloatArray, FloatArray, FloatArray] | None = None

    def observe(self, samples: IntArray, compute: FloatArray, overhead: FloatArray, send: FloatArray) -> None:
        """Update the estimates from one step's times in seconds; NaN marks a missing measurement."""
        worked = (samples > 0) & (compute > 0)
        compute = np.where(worked, np.maximum(compute, _MIN_COST * samples), np.nan)
        self._fixed_cost.observe(samples, compute)

        unconverted = np.log(compute / np.maximum(samples, 1))
        slowdown = unconverted - self._unconverted
        thrashes = (slowdown > _THRASHING) & (samples > self._fitted)
        learns = worked & ~thrashes
        self._update_limit(samples, worked, thrashes, slowdown < -_THRASHING)
        self._unconverted = np.where(learns, unconverted, self._unconverted)

        row = self.steps % WINDOW
        self._samples[..., row, :] = samples
        self._computes[..., row, :] = np.where(learns, compute, np.nan)
        self._overheads[..., row, :] = overhead
        self._sends[..., row, :] = send
        reporting = (worked | (overhead >= 0)).sum(axis=-1, keepdims=True).clip(min=1)
        share = samples.sum(axis=-1, keepdims=True).clip(min=1) / reporting
        likely, largest = self._fixed_cost.estimates()
        fixed = np.stack([likely, largest])[..., None]
        self._log_costs = log_cost_at(share[..., None], fixed, self._samples, self._computes)
        with_likely, with_largest = self._log_costs[..., row, :]
        # While the fixed cost may dominate, a measurement is an interval, and its most typical value is assumed.
        typical = quantile(with_likely[..., None], 0.5)[..., 0]
        closest = np.clip(typical, np.minimum(unconverted, with_largest), np.maximum(unconverted, with_largest))
        # A few workers with constant sizes would never narrow it, so unequal ones also try the likely value.
        explores = (reporting <= _FEW_WORKERS) & (np.abs(closest - typical) > _UNEQUAL) & (self.steps % 2 == 1)
        uses_likely = (largest < share) | explores
        self._update_cost(np.where(uses_likely, with_likely, closest), learns, thrashes)
        self._compute = np.nan_to_num(compute)
        self.steps += 1
        self._expected = None

    @property
    def error(self) -> FloatArray:
        """The standard error of the log costs (..., 1); zero until two workers have been measured twice.

        It follows from the median deviation of the whole swarm, which outliers and single workers barely move. For
        Gaussian noise, that median is 1.35 standard deviations, and smoothing halves the error.
        """
        changes = np.diff(self._latest(self._log_costs[0], WINDOW), axis=-2)
        # Subtracting a neighbor's change removes what affects all workers alike.
        deviations = np.abs(changes - np.roll(changes, 1, axis=-1)).reshape(*self.shape[:-1], -1, 1)
        return _ERROR_PER_DEVIATION * np.nan_to_num(quantile(deviations, 0.5)[..., 0])

    @property
    def measurements(self) -> IntArray:
        """The number of each worker's compute times in the window."""
        counts: IntArray = (~np.isnan(self._computes)).sum(axis=-2)
        return counts

    def quantiles(self, fraction: float, steps: int) -> tuple[FloatArray, FloatArray]:
        """Return a quantile of each worker's seconds per sample and of its overhead, over the latest `steps` steps.

        Overheads include the send time. An unobserved worker gets the median of the others. The seconds per sample
        have an additional first axis: for the likely and for the largest fixed cost.
        """
        log_cost, overhead, send = (
            _impute(quantile(self._latest(history, steps), fraction)[..., 0, :])
            for history in (self._log_costs, self._overheads, self._sends)
        )
        return np.exp(log_cost), overhead + send

    def _latest(self, history: FloatArray, steps: int) -> FloatArray:
        return history[..., (self.steps - 1 - np.arange(steps)) % WINDOW, :]

    def _update_cost(self, measured: FloatArray, learns: BoolArray, thrashes: BoolArray) -> None:
        """Smooth deviations within the noise, but track large ones immediately (an adaptive gain)."""
        # A drastic slowdown counts in full only when it repeats, so that the worker keeps enough samples.
        max_jump = np.where(self.innovation > _MAX_JUMP, np.inf, _MAX_JUMP)
        self.innovation = np.nan_to_num(measured - self.log_cost)
        change = np.clip(4 * self.error, _MIN_CHANGE, _MAX_CHANGE)
        gain = np.maximum(_MIN_GAIN, self.innovation**2 / (self.innovation**2 + change**2))
        smoothed = self.log_cost + np.minimum(gain * self.innovation, max_jump)
        updated = np.where(np.isnan(self.log_cost), measured, smoothed)
        # A batch that thrashed says nothing about the cost, which follows the others' instead, as after their warm-up.
        common = quantile(np.where(learns, updated - self.log_cost, np.nan)[..., None], 0.5)[..., 0]
        self.log_cost = np.where(learns, updated, self.log_cost + thrashes * np.nan_to_num(common))
        self.measured = np.where(learns, measured, self.measured)

    def _update_limit(self, samples: IntArray, worked: BoolArray, thrashes: BoolArray, recovers: BoolArray) -> None:
        """Infer memory limits: a batch larger than any that fit, and several times slower per sample, thrashed.

        The limit lies between the largest batch that fit and the smallest that did not. It is probed from below,
        because overshooting costs far more than undershooting. Transient contention looks the same, so a single
        strike expires quickly and each further strike triples the limit's lifetime.
        """
        fits = worked & ~thrashes
        self._too_large = np.minimum(self._too_large * _LIMIT_RELAXATION, np.where(thrashes, samples, np.inf))
        self._fitted = np.where(fits, np.where(recovers, samples, np.maximum(self._fitted, samples)), self._fitted)
        # One pause can last for several steps, so consecutive steps count as one strike.
        self._strikes = np.minimum(self._strikes + (thrashes & ~self._thrashed), _MAX_STRIKES)
        self._thrashed = thrashes
        ttl = np.where(self._strikes > 1, _LIMIT_TTL_STEPS * _LIMIT_TTL_GROWTH**self._strikes, _FIRST_LIMIT_TTL_STEPS)
        self._limit_expiry = np.where(thrashes, self.steps + ttl, self._limit_expiry)
        disproved = self._too_large <= self._fitted
        self._strikes = np.where(disproved, 0.0, self._strikes)
        expired = disproved | (self.steps >= self._limit_expiry)
        self._too_large = np.where(expired, np.inf, self._too_large)
        between = self._too_large - self._fitted
        self.limit = np.where(
            between > _PRECISION * self._fitted + 1, self._fitted + between * _PROBE_FRACTION, self._fitted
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

    def _clean(self, history: FloatArray) -> FloatArray:
        """Return times (..., steps, workers) without outliers and gaps.

        A worker's largest times are lowered to its next ones (winsorized). A worker with only one is compared with the
        other workers instead.
        """
        outdated = history > _OUTDATED * np.fmax.reduce(self._latest(history, _RECENT_STEPS), axis=-2, keepdims=True)
        history = np.where(outdated, np.nan, history)[..., : max(self.steps, 1), :]
        seen = ~np.isnan(history)
        counts = seen.sum(axis=-2, keepdims=True)
        ceiling = quantile(history, _OUTLIER_QUANTILE)
        plausible = quantile((ceiling + _MAX_FIRST_DELAY * self._compute[..., None, :]).swapaxes(-1, -2), 0.5)
        history = np.minimum(history, np.where(counts > 1, ceiling, plausible))
        means = np.where(seen, history, 0.0).sum(axis=-2, keepdims=True) / np.where(counts, counts, np.nan)
        return np.where(seen, history, _impute(means))


def _impute(values: FloatArray) -> FloatArray:
    unknown = np.isnan(values)
    if not unknown.any():
        return values
    # Without any observation, assume identical workers.
    known = np.where(unknown.all(axis=-1, keepdims=True), 0.0, values)
    return np.where(unknown, np.nanmedian(known, axis=-1, keepdims=True), values)
