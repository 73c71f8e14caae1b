"""The swarms on which the batch policy is trained: every property of the job, machines and links is drawn at random.

They share neither scenarios nor recorded noise with `harness.virtual_cluster`, on which the policy is evaluated.
Arrays have the shape (swarms, workers). A typical machine computes an equal share in one unit of time.
"""

import functools
from typing import NamedTuple

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray
from hydra_node.batching.packing import NOBODY, UNITS_PER_SAMPLE, StepSamples
from hydra_node.batching.water_filling import GlobalBatch, water_fill

_SPEECH_JOBS = 0.3  # of all jobs
_TINY_BATCHES = 0.08  # of the others; a sponsor can choose a batch with fewer samples than trainers
_DRAWS = 4  # of the noise in a step: the first happens, and the others make its expected duration more precise
_EARLY_PAUSE_RATE = 0.08  # per swarm, in each of the first steps, while caches and connections are cold
_PARTS = 100  # of a sample, in ideal sizes


class RandomJob(NamedTuple):
    """The dimensions of a job.

    Attributes:
        workers: The trainers that have come.
        batch: The global batch. If samples differ in cost, it counts the units of work in an average step.
        cost_spread: The standard deviation of a sample's log cost, or zero if shares are counted in samples.
    """

    workers: int
    batch: GlobalBatch
    cost_spread: float = 0.0

    def items(self, rng: np.random.Generator) -> StepSamples:
        """Draw the samples of one step, which cost from an eighth to eight times the average."""
        samples = self.batch.total // UNITS_PER_SAMPLE
        costs = rng.lognormal(-(self.cost_spread**2) / 2, self.cost_spread, samples)
        return StepSamples(UNITS_PER_SAMPLE * costs.clip(1 / 8, 8), np.full(samples, NOBODY))


def random_job(rng: np.random.Generator) -> RandomJob:
    """Draw a job like those of `jobs.planning.crowd`: one of speech, of texts or of a table.

    The planner is not called, because every change to it would then change the trained weights.
    """
    workers = int(rng.choice([2, 2, 3, 4, 4, 4, 5, 6, 8, 8, 12, 16, 16]))
    if rng.random() < _SPEECH_JOBS:
        clips = int(rng.choice([32, 48, 64, 96, 128]))
        return RandomJob(workers, GlobalBatch(UNITS_PER_SAMPLE * clips), cost_spread=rng.uniform(0.3, 1.1))
    if rng.random() < _TINY_BATCHES:
        return RandomJob(workers, GlobalBatch(int(rng.integers(3, 17))))
    total = int(rng.choice([32, 48, 64, 128, 128, 256, 256, 384, 512, 512]))
    has_fixed_shapes = rng.random() < 0.3  # texts of uneven length need no rounding to micro-batches
    micro_batch = max(total // int(rng.choice([16, 16, 32, 64])), 2) if has_fixed_shapes else 1
    return RandomJob(workers, GlobalBatch(total, micro_batch))


class RandomSwarms:
    """Independent swarms that run the same job. Call `advance` before each step.

    Attributes:
        present: Mask of the workers in this step.
        log_cost: The log of the time that each needs for an equal share in this step, apart from noise.
        equal: Mask of the machines in each swarm that differ only by chance, and so deserve the same pay.
        steady: Mask (swarms, 1) of the swarms that have little to gain from safety margins.
    """

    def __init__(self, batch: GlobalBatch, shape: tuple[int, int], rng: np.random.Generator) -> None:
        self.batch = batch
        self._shape = shape
        self._rng = rng
        self._share = batch.total / shape[1]
        self._step = 0

        # Some swarms are processes on one busy host: equal, but noisy, often restarted, and with large fixed costs.
        crowded = self._sometimes(0.1)
        # If their steps are shorter than a time slice, those that share a core look slower throughout.
        brief = crowded & self._sometimes(0.25)
        self._crowding = np.where(brief & self._chance(0.5), self._between(1.2, 3.0), 1.0)
        self._seconds_per_unit = np.where(brief, self._between(0.002, 0.015), self._between(0.02, 120.0))

        # Machines and links. In a swarm, none, some or all are of one model.
        self._same_model = crowded | self._chance(
            rng.choice(np.array([0.0, 0.6, 1.0]), (shape[0], 1), p=[0.55, 0.08, 0.37])
        )
        self._cost = self._varied(self._between(0.4, 1.3))
        scaling = np.where(crowded & ~brief, self._between(0.05, 0.4), self._between(0.05, 1.0))
        self._unreported = (self._sometimes(0.45) | crowded & ~brief) * (1 - scaling)  # fixed part of the compute time
        self._overhead = self._between(0.01, 1.5) * self._varied(0.5)
        self._link = self._between(0.1, 2.0) * self._between(0.2, 3.0) * self._varied(self._between(0.4, 1.2))
        distant = ~crowded & self._sometimes(0.35) & self._chance(0.3)
        self._link += distant * self._between(0.3, 2.0)
        self._reports_link = self._sometimes(0.6)  # apart from the overhead, and a step late
        limited = self._sometimes(0.12) & ~self._same_model
        self._memory = np.where(limited, self._share * rng.uniform(0.6, 2.5, shape), np.inf)

        # Chance, which strikes all machines alike.
        self._noise = np.where(self._sometimes(0.5), self._between(0.01, 0.1), self._between(0.1, 0.45))
        self._noise = np.where(crowded, self._between(0.15, 0.55), self._noise)
        self._streak_noise = self._sometimes(0.5) * self._noise / 2  # of luck that lasts a few steps
        self._common_noise = self._sometimes(0.4) * self._between(0.02, 0.15)
        self._jitter = 0.03 + ~crowded * self._sometimes(0.65) * rng.uniform(0, 0.9, (shape[0], 1))
        self._spike_rate = (self._jitter > 0.03) * self._sometimes(0.55) * self._between(0.005, 0.05)
        self._spike = self._between(1.0, 8.0)
        self._pause_rate = self._sometimes(0.45) * self._between(0.004, 0.03)
        self._cold_start = self._sometimes(0.4) * self._between(0.3, 2.5)

        # Owners, who use their machines now and then or on a schedule, and switch them off.
        has_owner = ~self._same_model | ~crowded & self._sometimes(0.15)
        self._drift_noise = has_owner * self._sometimes(0.3) * self._between(0.02, 0.12)
        self._use_rate = has_owner * self._sometimes(0.5) * self._between(0.003, 0.03)
        self._release_rate = self._between(0.02, 0.15)
        self._duty = has_owner * self._sometimes(0.3) * self._between(0.15, 0.5)
        self._period = rng.integers(5, 40, shape)
        self._phase = rng.integers(self._period)
        self._contention = self._between(1.5, 5.0)
        self._leave_rate = (crowded | self._sometimes(0.4)) * self._between(0.003, 0.025)

        self.equal = self._same_model & ~distant & (self._drift_noise + self._use_rate + self._duty == 0)
        self.steady = crowded | (self._jitter < 0.2) & (self._spike_rate == 0) & (self._noise < 0.2)
        self.present = ~self._chance(20 * self._leave_rate)
        self._in_use = np.zeros(shape, dtype=bool)
        self._warm = np.zeros(shape, dtype=bool)
        self._drift = np.zeros(shape)
        self._streak = np.zeros(shape)
        self._common = np.zeros((shape[0], 1))
        self._pauses = np.zeros((3, *shape))  # in computing, in the overhead and in sending
        self._sent = np.full(shape, np.nan)

    def advance(self) -> None:
        """Draw the conditions of the next step."""
        rng = self._rng
        normal = rng.standard_normal((3, *self._shape))
        self._step += 1
        self.present = np.where(self.present, ~self._chance(self._leave_rate), self._chance(0.15))
        self.present[:, 0] = True  # the leader
        self._in_use = np.where(self._in_use, ~self._chance(self._release_rate), self._chance(self._use_rate))
        self._drift = 0.97 * self._drift + self._drift_noise * normal[0]
        self._common = 0.9 * self._common + self._common_noise * normal[1, :, :1]
        self._streak = 0.75 * self._streak + self._streak_noise * normal[2]
        pause_rate = self._pause_rate + _EARLY_PAUSE_RATE * (self._step <= 3) / self._shape[1]
        begins = rng.random(self._pauses.shape) < pause_rate / 3
        self._pauses = np.where(begins, self._between(1.0, 30.0), self._pauses * self._chance(0.4))

        scheduled = (self._step + self._phase) % self._period < self._duty * self._period
        contention = np.where(self._in_use | scheduled, self._contention, 1.0)
        noise = rng.standard_normal((3, _DRAWS, *self._shape))
        self.log_cost = np.log(self._cost * contention) + self._drift + self._common
        self._cost_now = self._crowding * np.exp(self.log_cost + self._streak + self._noise * noise[0])
        self._stall = self._pauses[0] + ~self._warm * self._cold_start * rng.random(self._shape)
        self._overhead_now = self._overhead * np.exp(0.7 * self._noise * noise[1]) + self._pauses[1]
        spike = self._spike * (rng.random((_DRAWS, *self._shape)) < self._spike_rate)
        self._link_now = self._link * np.exp(self._jitter * noise[2]) + spike + self._pauses[2]

    def duration(self, sizes: IntArray) -> FloatArray:
        """Return how long this step is expected to take each swarm. `sizes` may hold several plans on leading axes."""
        sizes = sizes[..., None, :, :]
        delay = self._stall + self._overhead_now + self._link_now
        finish = self._cost_now * self._work(sizes) + delay * (sizes > 0)
        slowest = functools.reduce(np.maximum, np.moveaxis(finish, -1, 0))  # faster than `max` over few workers
        expected: FloatArray = slowest.mean(axis=-2)
        return expected

    def ideal_sizes(self) -> FloatArray:
        """Return the fractional sizes that would be best without noise and micro-batches; NaN where memory decides."""
        cost = np.exp(self.log_cost)
        overhead = self._overhead + self._link + cost * self._unreported
        per_part = cost * (1 - self._unreported) / (_PARTS * self._share)
        batch = GlobalBatch(_PARTS * self.batch.total)
        most = self.present * np.floor(np.minimum(_PARTS * self._memory, batch.total))
        parts = water_fill(batch, overhead, per_part, least=np.zeros(self._shape), most=most)
        return np.where(parts < most, parts / _PARTS, np.nan)

    def run(self, sizes: IntArray) -> tuple[IntArray, FloatArray, FloatArray, FloatArray]:
        """Carry out a plan, and return the arguments of `BatchPolicy.observe`."""
        compute = self._cost_now[0] * self._work(sizes) + self._stall
        overhead = self._overhead_now[0] + self._link_now[0] * ~self._reports_link
        unit = self._seconds_per_unit
        reports = self.batch.padded(sizes), unit * compute, unit * overhead, unit * self._sent
        self._sent = np.where((sizes > 0) & self._reports_link, self._link_now[0], np.nan)
        self._warm = self.present & (self._warm | (sizes > 0))
        return reports

    def observed_seconds(self, sizes: IntArray) -> FloatArray:
        """Return the time from the plan to each worker's finished contribution, which the leader measures itself."""
        own: FloatArray = self._cost_now[0] * self._work(sizes) + self._stall + self._overhead_now[0]
        return self._seconds_per_unit * own

    def _work(self, sizes: IntArray) -> FloatArray:
        fixed = self._unreported * (sizes > 0)
        work = fixed + (1 - self._unreported) * self.batch.padded(sizes) / self._share
        return np.where(sizes > self._memory, 6 * work, work)

    def _between(self, low: float, high: float) -> FloatArray:
        """Draw a log-uniform value for each swarm."""
        return np.exp(self._rng.uniform(np.log(low), np.log(high), (self._shape[0], 1)))

    def _sometimes(self, probability: float) -> BoolArray:
        """Draw a mask of swarms."""
        return self._rng.random((self._shape[0], 1)) < probability

    def _chance(self, probability: FloatArray | float) -> BoolArray:
        """Draw a mask of workers."""
        return self._rng.random(self._shape) < probability

    def _varied(self, spread: FloatArray | float) -> FloatArray:
        """Draw a log-normal factor for each machine that is not of the swarm's common model."""
        return np.where(self._same_model, 1.0, np.exp(spread * self._rng.standard_normal(self._shape)))
