"""A simulated cluster of unlike machines, many episodes at once.

The arrays have shape (episodes, workers); times are in seconds. A step takes the time of the slowest worker that has
samples: overhead + seconds per sample x samples.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, fields

import numpy as np

from hydra_node.batching.water_filling import ABSENT, Floats, Truths, Whole

CLIFF = 5.0
"""How many times slower a worker is whose share does not fit into its memory."""

_CONTENTION = 3.0
_SPIKE = 0.5
_TIMER_NOISE = 0.02
_DRIFT_MEMORY = 0.98
_BURST_ENDS = 0.05
_RETURNS = 0.03


@dataclass(frozen=True, slots=True)
class Scenario:
    """What changes while a cluster works.

    `drift`: step of an AR(1) process in the logarithm of the speed; `burst`: chance that another program starts and
    makes the machine three times slower; `periodic`: the same at regular times; `heat`: by how much a hot machine
    slows down; `jitter`: spread of the logarithm of the latency; `spikes`: chance of half a second more of it; `churn`:
    chance to leave; `cliff`: whether memory is short; `asymmetric`: whether some send much more slowly.
    """

    drift: float = 0.0
    burst: float = 0.0
    periodic: bool = False
    heat: float = 0.0
    jitter: float = 0.1
    spikes: float = 0.0
    churn: float = 0.0
    cliff: bool = False
    asymmetric: bool = False


SCENARIOS = {
    "static": Scenario(),
    "drift": Scenario(drift=0.08),
    "burst": Scenario(burst=0.01),
    "periodic": Scenario(periodic=True),
    "thermal": Scenario(heat=1.5),
    "thermal_harsh": Scenario(heat=3.0),
    "jitter": Scenario(jitter=0.6, spikes=0.02),
    "churn": Scenario(churn=0.004),
    "mix": Scenario(drift=0.08, burst=0.01, jitter=0.6, spikes=0.02, churn=0.004),
    "memory_cliff": Scenario(cliff=True),
    "asymmetric": Scenario(asymmetric=True),
}


@dataclass(frozen=True, slots=True)
class Costs:
    """What a step costs each worker. A share above `limit` makes all its samples `CLIFF` times slower."""

    overhead: Floats
    per_sample: Floats
    limit: Floats
    present: Truths

    def seconds(self, shares: Floats | Whole) -> Floats:
        """Each worker's time for its share; none for no samples."""
        slower = np.where(shares > self.limit, CLIFF, 1.0)
        return np.where(shares > 0, self.overhead + slower * self.per_sample * shares, 0.0)

    def step_seconds(self, shares: Floats | Whole) -> Floats:
        """The slowest worker's time, by episode."""
        slowest: Floats = self.seconds(shares).max(axis=-1)
        return slowest

    def best_seconds(self, total: int) -> Floats:
        """The time of the best shares that there are, by episode: nobody who does not know the future is as fast."""
        low, high = np.zeros(len(self.overhead)), np.full(len(self.overhead), 1e4)
        for _ in range(40):
            middle = np.sqrt(np.maximum(low, 1e-4) * high)
            room = np.maximum(middle[:, None] - self.overhead, 0.0) / self.per_sample
            fits = np.where(room > self.limit, np.maximum(self.limit, room / CLIFF), room)
            enough = np.where(self.present, fits, 0.0).sum(axis=-1) >= total
            low, high = np.where(enough, low, middle), np.where(enough, middle, high)
        return high


@dataclass(frozen=True, slots=True)
class Seen:
    """What the workers report: seconds of computing and of everything else; NaN for what was not measured."""

    compute_seconds: Floats
    overhead_seconds: Floats


class _Luck:
    """Standard normal and uniform numbers for each episode from a generator of its own, whoever else takes part."""

    _BLOCK = 50

    def __init__(self, seeds: Sequence[int], workers: int) -> None:
        self._generators = [np.random.default_rng(seed) for seed in seeds]
        self._workers = workers
        self._place = self._BLOCK
        self._normal = self._uniform = np.zeros(0)

    def next(self) -> tuple[Floats, Floats]:
        """Five normal and four uniform numbers for each worker, of shape (number, episodes, workers)."""
        if self._place == self._BLOCK:
            shape = (self._BLOCK, 5, self._workers), (self._BLOCK, 4, self._workers)
            self._normal = np.stack([generator.standard_normal(shape[0]) for generator in self._generators], axis=2)
            self._uniform = np.stack([generator.random(shape[1]) for generator in self._generators], axis=2)
            self._place = 0
        self._place += 1
        return self._normal[self._place - 1], self._uniform[self._place - 1]


class Cluster:
    """The machines of one episode for each scenario and seed. `costs` are those of the step that comes."""

    def __init__(self, scenarios: Sequence[Scenario], seeds: Sequence[int], workers: int, total: int) -> None:
        self.total = total
        self._luck = _Luck(seeds, workers)
        self._is = {
            field.name: np.array([[float(getattr(scenario, field.name))] for scenario in scenarios])
            for field in fields(Scenario)
        }
        normal, uniform = self._luck.next()
        self._speed = 0.002 * np.exp(0.8 * normal[0])
        self._latency = 0.080 * np.exp(0.7 * normal[1])
        self._drift = normal[2] * self._is["drift"] / math.sqrt(1 - _DRIFT_MEMORY**2)
        self._fixed = 0.010 + 0.040 * uniform[0]
        self._bursting = (self._is["burst"] > 0) & (uniform[1] < self._is["burst"] / (self._is["burst"] + _BURST_ENDS))
        self._period = 12 + np.floor(18 * uniform[2])
        self._phase = np.floor(self._period * uniform[3])
        normal, uniform = self._luck.next()
        self._latency *= np.where((self._is["asymmetric"] > 0) & (uniform[0] < 0.3), 4.0, 1.0)
        short = np.floor((0.5 + 1.5 * uniform[1]) * total / workers)
        # Whatever happens, the batch fits into the memory of all together.
        short = np.ceil(short * np.maximum(1.0, 1.2 * total / short.sum(axis=-1, keepdims=True)))
        self._limit = np.where(self._is["cliff"] > 0, short, np.inf)
        self._heat = np.zeros(self._speed.shape)
        self._present = np.ones(self._speed.shape, dtype=bool)
        self._step = 0
        self._timers, self.costs = self._draw(*self._luck.next())

    def _draw(self, normal: Floats, uniform: Floats) -> tuple[Floats, Costs]:
        is_ = self._is
        busy = (self._step + self._phase) % self._period < self._period / 4
        contended = self._bursting | (busy & (is_["periodic"] > 0))
        hot = 1.0 + is_["heat"] * np.clip((self._heat - 0.6) / 0.4, 0.0, 1.0)
        per_sample = self._speed * np.exp(self._drift + 0.03 * normal[0]) * np.where(contended, _CONTENTION, 1.0) * hot
        latency = self._latency * np.exp(is_["jitter"] * normal[1]) + _SPIKE * (uniform[0] < is_["spikes"])
        overhead = np.where(self._present, self._fixed + latency, ABSENT)
        return np.exp(_TIMER_NOISE * normal[2:4]), Costs(overhead, per_sample, self._limit, self._present.copy())

    def another(self, rng: np.random.Generator) -> Costs:
        """What the step that comes might cost as well: the same machines, other luck."""
        return self._draw(rng.standard_normal((4, *self._speed.shape)), rng.random((1, *self._speed.shape)))[1]

    def work(self, shares: Whole) -> tuple[Floats, Seen]:
        """Does one step with these shares: its seconds by episode, and what the workers tell of it."""
        costs = self.costs
        own = costs.seconds(shares)
        seconds = own.max(axis=-1)
        compute = np.where(shares > 0, own - costs.overhead, 0.0)
        seen = Seen(
            np.where(shares > 0, compute * self._timers[0], np.nan),
            np.where(costs.present, costs.overhead * self._timers[1], np.nan),
        )
        self._heat += 0.08 * (compute / seconds[:, None] - self._heat)
        self._advance()
        return seconds, seen

    def _advance(self) -> None:
        normal, uniform = self._luck.next()
        self._step += 1
        self._drift = _DRIFT_MEMORY * self._drift + self._is["drift"] * normal[4]
        self._bursting = np.where(self._bursting, uniform[1] >= _BURST_ENDS, uniform[1] < self._is["burst"])
        leaving = self._present & (uniform[2] < self._is["churn"])
        alive = self._present.sum(axis=-1, keepdims=True)
        leaving &= alive - np.cumsum(leaving, axis=-1) >= 2
        self._present = (self._present & ~leaving) | (~self._present & (uniform[3] < _RETURNS))
        self._timers, self.costs = self._draw(normal, uniform)
