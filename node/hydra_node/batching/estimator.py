"""Estimates each worker's speed while it trains, by the model: seconds = overhead + seconds per sample x samples.

A *log cost* is the logarithm of the seconds per sample. Estimates are NaN for a worker that has not been measured.
"""

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray, WorkerIndexed, impute, lower_median

_HISTORY_LENGTH = 32  # measurements
_RECENT = 4  # measurements in a row that make a change a lasting one
_OUTLIER = 3.5  # times the usual value

_MIN_COST = 1e-8  # seconds per sample
_MIN_GAIN = 0.3
_MIN_CHANGE, _MAX_CHANGE = 0.08, 0.6  # bounds on the change of a log cost that counts as more than noise

_LAGS = 40  # the longest detectable period, in steps
_LAG_RATE = 0.04
_MIN_ADVANTAGE = 0.03  # in the mean squared error of the log cost

_FIXED_COSTS = np.append(0.0, np.geomspace(0.002, 10, 11))  # candidates, in global batches
_RESIZED = 1.4  # the ratio of two batches from which they are evidence
_EVIDENCE_DECAY = 0.99
_STANDARD_ERRORS = 1.25  # so that a fixed cost counts only once there is evidence for it

_THRASHING = np.log(3.9)
_LIMIT_STEPS = 8
_MAX_STRIKES = 10
_LIMIT_PRECISION = 0.06
_PROBE_FRACTION = 0.3


class CostEstimator(WorkerIndexed):
    """Estimates how long each worker takes per sample and per step, from the timings that it reports.

    A *log cost* is the logarithm of the seconds per sample. An *equal share* is the global batch divided by the number
    of workers.

    Attributes:
        log_cost: The smoothed log cost, at an equal share.
        forecast: The next step's log cost: its value a period ago if the load is clearly periodic, or else `log_cost`.
        noise: The mean absolute error of the forecast.
        log_costs: The measured log costs.
        overheads: The measured times that do not depend on the batch size, in seconds.
        sends: The measured upload times, in seconds.
        fractions: The fraction of the global batch on which each log cost was measured.
        fixed_cost: How much a log cost depends on the fraction of the global batch.
        cycle: The most likely periodic load.
        memory: The largest batches that appear to fit in memory.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.log_cost = np.full(shape, np.nan)
        self.forecast = np.full(shape, np.nan)
        self.noise = np.full(shape, np.nan)
        self._luck = np.full(shape, np.inf)  # the latest error of the forecast; a first step may be arbitrarily cold
        self.log_costs = History(shape)
        self.overheads = History(shape)
        self.sends = History(shape)
        self.fractions = History(shape)
        self.fixed_cost = FixedCost(shape)
        self.cycle = PeriodDetector(shape)
        self.memory = MemoryLimit(shape)

    def observe(
        self,
        samples: IntArray,
        compute: FloatArray,
        overhead: FloatArray,
        send: FloatArray,
        *,
        total: int,
        workers: IntArray,
    ) -> None:
        """Update the estimates with the timings of one step, in which `workers` machines shared `total` samples.

        `workers` has the shape `(..., 1)`. `BatchPolicy.observe` explains the other arguments.
        """
        worked = (samples > 0) & (compute > 0)
        per_sample = np.where(worked, compute, np.nan) / np.maximum(samples, 1)
        measured = np.log(np.maximum(per_sample, _MIN_COST))
        thrashed = self.memory.observe(samples * worked, measured - self.log_costs.latest)
        measured[thrashed] = np.nan  # it says nothing about batches that fit

        self.log_costs.append(measured)
        # An idle worker skips most of its overhead, and would look more useful the longer it rests.
        self.overheads.append(np.where(worked, overhead, np.nan))
        self.sends.append(send)
        fraction = np.maximum(samples, 1) / total
        self.fractions.append(np.where(np.isnan(measured), np.nan, fraction))

        # Under periodic load, speed and batch change together, which would look like a fixed cost.
        telling = ~np.isnan(measured) & ~self.is_periodic()
        pair = np.where(telling, self.log_costs.values[:2], np.nan)
        # A few steps can look calm by chance, and one noisy pair would then rule out a fixed cost for good.
        earlier_pairs = self.log_costs.count - 2
        change = np.maximum(self._significant_change(), _MAX_CHANGE / 2**earlier_pairs)
        self.fixed_cost.observe(self.fractions.values[:2], pair, change, self._luck)
        fixed, error = self.fixed_cost.part(1 / workers)
        proven = np.maximum(fixed - _STANDARD_ERRORS * error, 0.0)
        self._track(at_equal_share(measured, fraction * workers, proven))

    def _track(self, measured: FloatArray) -> None:
        """Update the noise, the smoothed log cost and the forecast."""
        error = measured - self.forecast
        self._luck = np.where(np.isnan(error), self._luck, error)
        surprise = np.minimum(np.abs(error), _MAX_CHANGE)
        self.noise = _blend(self.noise, surprise, 1 / np.maximum(self.log_costs.count - 1, 1))
        self.cycle.observe(measured, self.log_cost)

        # Errors within the noise are averaged out, but larger ones are followed at once.
        squared_error = (measured - self.log_cost) ** 2
        gain = np.maximum(_MIN_GAIN, squared_error / (squared_error + self._significant_change() ** 2))
        # A drastic slowdown counts in full only when it repeats, because most are a single pause.
        credible = np.fmax(self.log_cost + np.log(_OUTLIER), self.log_costs.values[1])
        self.log_cost = _blend(self.log_cost, np.where(measured > credible, credible, measured), gain)

        self.forecast = np.where(self.is_periodic(), self.cycle.prediction, self.log_cost)

    def is_periodic(self) -> BoolArray:
        """Return a boolean mask of the workers whose speed clearly rises and falls with a fixed period."""
        periodic: BoolArray = self.cycle.advantage > _MIN_ADVANTAGE + self.noise**2
        return periodic

    def _significant_change(self) -> FloatArray:
        """Return the change of a log cost (..., 1) that is more than the swarm's noise."""
        return np.fmin(3 * lower_median(self.noise), _MAX_CHANGE).clip(min=_MIN_CHANGE)

    def overhead(self) -> FloatArray:
        """Return each worker's expected seconds per step that do not depend on its batch size, including its upload.

        A worker that has not been measured gets the median of the others.
        """
        return impute(self.overheads.robust_mean()) + impute(self.sends.robust_mean())


class History(WorkerIndexed):
    """The latest 32 measurements of one quantity for each worker.

    Attributes:
        values: The measurements, newest first, of shape `(32, ..., workers)`. Missing ones are NaN.
        count: How many measurements each worker has.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.values = np.full((_HISTORY_LENGTH, *shape), np.nan)
        self.count = np.zeros(shape)

    def append(self, measured: FloatArray) -> None:
        """Add a new measurement for each worker whose entry in `measured` is not NaN."""
        seen = ~np.isnan(measured)
        self.values = np.where(seen, np.concatenate([measured[None], self.values[:-1]]), self.values)
        self.count = np.minimum(self.count + seen, _HISTORY_LENGTH)

    @property
    def latest(self) -> FloatArray:
        """Each worker's newest measurement, or NaN if it has none."""
        return self.values[0, ...]

    def median(self) -> FloatArray:
        """Return the lower median of each worker's measurements, or NaN if it has none."""
        return lower_median(self.values, axis=0)[0, ...]

    def second_largest(self) -> FloatArray:
        """Return the second largest of each worker's measurements, or zero if it has fewer than two."""
        ordered: FloatArray = np.sort(np.nan_to_num(self.values), axis=0)
        return ordered[-2, ...]

    def robust_mean(self) -> FloatArray:
        """Return a mean of each worker's measured durations that discounts outliers, but follows a lasting change."""
        usual = self.median()
        capped = np.minimum(self.values, _OUTLIER * usual)
        recent = self.values[:_RECENT]
        ceiling = np.minimum(np.fmax.reduce(recent), _OUTLIER * self.latest)
        mean: FloatArray = np.fmax(capped, 0.0).sum(axis=0) / np.maximum(self.count, 1)
        # A single measurement can only be compared with those of the other workers.
        first = np.minimum(self.latest, _OUTLIER * lower_median(usual))
        return np.where(self.count > 1, mean.clip(np.fmin.reduce(recent), ceiling), first)

    def jitter(self, largest: FloatArray) -> FloatArray:
        """Return how erratic each worker's measurements are: the mean decrease from one to the next.

        An increase counts as zero, and a decrease as at most `largest`.
        """
        drops = np.fmax(np.diff(self.values, axis=0), 0.0)
        mean: FloatArray = np.minimum(drops, largest).sum(axis=0) / np.maximum(self.count, 1)
        return mean


class PeriodDetector(WorkerIndexed):
    """Detects workers whose speed varies periodically, for example because of another program that runs at intervals.

    It scores each lag k on how well the log cost (the logarithm of the seconds per sample) of k steps ago predicts the
    next one.

    Attributes:
        prediction: The next log cost according to the best lag.
        advantage: By how much the best lag's mean squared error is below the error of smoothing.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self.prediction = np.full(shape, np.nan)
        self.advantage = np.zeros(shape)
        self._past = np.full((_LAGS, *shape), np.nan)
        self._scores = np.zeros((_LAGS, *shape))

    def observe(self, measured: FloatArray, smoothed: FloatArray) -> None:
        """Score how well each candidate period predicted the workers' latest speeds, and update `prediction`.

        Args:
            measured: The logarithm of each worker's seconds per sample in the latest step, or NaN if unknown.
            smoothed: The moving average of that quantity before this step. A period gains score if it predicted
                `measured` better than this average did.
        """
        # Errors are capped, or any two pauses would establish a period.
        smoothed_error = np.minimum((measured - smoothed) ** 2, 1.0)
        lag_errors = np.minimum((measured - self._past) ** 2, 1.0)
        update = _LAG_RATE * (smoothed_error - lag_errors - self._scores)
        self._scores += np.where(np.isnan(update), 0.0, update)
        newest = np.where(np.isnan(measured), smoothed, measured)
        self._past = np.concatenate([newest[None], self._past[:-1]])

        best = self._scores.argmax(axis=0, keepdims=True)
        self.prediction = np.take_along_axis(self._past, best, axis=0)[0]
        self.advantage = self._scores.max(axis=0)


class FixedCost(WorkerIndexed):
    """Estimates what part of the workers' compute time does not shrink with the batch size.

    Such a fixed cost makes a worker with a small batch look slow per sample, so that it would keep getting small
    batches. The class tries several candidate values, assuming that time is proportional to the candidate plus the
    batch size. The best candidate is the one under which the workers' speeds change least when their batch sizes do.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._loss = np.zeros((len(_FIXED_COSTS), *shape))

    def observe(self, fractions: FloatArray, log_costs: FloatArray, change: FloatArray, luck: FloatArray) -> None:
        """Score each candidate value of the fixed compute time by how well it explains each worker's last two timings.

        Args:
            fractions: The fraction of the global batch that each worker computed in those two steps, newest first, of
                shape `(2, ..., workers)`.
            log_costs: The logarithm of its seconds per sample in those steps, of the same shape.
            change: The difference between two log costs below which it counts as noise.
            luck: By how much the older log cost exceeded its forecast. A return to the forecast is not counted as
                evidence: a worker gets a smaller batch after a step that was slow by chance, and would have recovered
                with any batch size.
        """
        levels = log_costs + np.log(fractions / np.add.outer(_FIXED_COSTS, fractions))
        error = levels[:, 0] - levels[:, 1]
        error -= error.clip(np.minimum(-luck, 0.0), np.maximum(-luck, 0.0))
        loss = 2 * np.log1p((error / change) ** 2)  # heavy-tailed: a pause counts against all candidates almost alike
        # Small changes of a batch are mostly reactions to noise, and would be mistaken for its cause.
        resized = fractions.max(axis=0) > _RESIZED * fractions.min(axis=0)
        self._loss = _EVIDENCE_DECAY * self._loss + resized * np.fmax(loss, 0.0)

    def part(self, fraction: FloatArray) -> tuple[FloatArray, FloatArray]:
        """Return what fraction of a worker's compute time does not depend on its batch size, and the standard error.

        The estimate is for a worker that computes this `fraction` of the global batch. The argument and both results
        have the shape `(..., 1)`.
        """
        loss = self._loss.sum(axis=-1, keepdims=True)
        likelihood = np.exp(loss.min(axis=0) - loss)
        parts = 1 - fraction / np.add.outer(_FIXED_COSTS, fraction)
        mean = np.average(parts, axis=0, weights=likelihood)
        return mean, np.sqrt(np.average((parts - mean) ** 2, axis=0, weights=likelihood))


class MemoryLimit(WorkerIndexed):
    """Infers the largest batch that fits each worker's memory.

    A batch has probably exceeded the memory if it is larger than any that fit, and several times slower per sample.
    """

    def __init__(self, shape: tuple[int, ...]) -> None:
        super().__init__(shape)
        self._fitted = np.zeros(shape)
        self._too_large = np.full(shape, np.inf)
        self._thrashed = np.zeros(shape, dtype=bool)
        self._strikes = np.zeros(shape)
        self._steps_left = np.zeros(shape)

    def observe(self, samples: IntArray, slowdown: FloatArray) -> BoolArray:
        """Update the memory limits after a step, and return a mask of the workers whose batches seem not to have fit.

        Args:
            samples: Each worker's batch size.
            slowdown: The increase in the logarithm of its seconds per sample since its previous measurement.
        """
        thrashes: BoolArray = (slowdown > _THRASHING) & (samples > self._fitted)
        recovers = slowdown < -_THRASHING  # so the earlier batches did not fit after all
        self._fitted = np.where(recovers, samples, np.maximum(self._fitted, samples * ~thrashes))
        self._too_large = np.minimum(self._too_large, np.where(thrashes, samples, np.inf))

        # A pause looks the same, also for several steps in a row. So the first strike expires at once, and each
        # further one triples the lifetime of the limit.
        self._strikes = np.minimum(self._strikes + (thrashes & ~self._thrashed), _MAX_STRIKES)
        self._thrashed = thrashes
        lifetime = np.where(self._strikes > 1, _LIMIT_STEPS * 3**self._strikes, 1)
        self._steps_left = np.where(thrashes, lifetime, self._steps_left - 1)
        disproved = self._too_large <= self._fitted
        self._strikes[disproved] = 0
        self._too_large[disproved | (self._steps_left <= 0)] = np.inf
        return thrashes

    def samples(self) -> FloatArray:
        """Return the largest batch that each worker should get so as not to exceed its memory; infinite if none is
        known.

        The result lies a little above the largest batch that has fit, and below the smallest that has not. It rises in
        small steps, because a batch that is too large costs more time than one that is too small.
        """
        untried = self._too_large - self._fitted
        worth_trying = untried > _LIMIT_PRECISION * self._fitted + 1
        return np.where(worth_trying, np.floor(self._fitted + _PROBE_FRACTION * untried), self._fitted)


def at_equal_share(log_cost: FloatArray, shares: FloatArray, fixed: FloatArray) -> FloatArray:
    """Convert a measured speed to what it would have been with an equal share of the global batch.

    Args:
        log_cost: The logarithm of the measured seconds per sample.
        shares: The measured batch, in multiples of an equal share.
        fixed: The fraction of an equal share's time that does not depend on the batch size.

    Returns:
        The logarithm of the seconds per sample at an equal share.
    """
    converted: FloatArray = log_cost - np.log(fixed / shares + 1 - fixed)
    return converted


def _blend(old: FloatArray, new: FloatArray, gain: FloatArray) -> FloatArray:
    """Move `old` toward `new` by the fraction `gain`. Where one of them is NaN, return the other."""
    blended = old + gain * (new - old)
    return np.where(np.isnan(blended), np.fmax(old, new), blended)
