"""A simulated heterogeneous cluster, vectorized over episodes.

Arrays have shape (episodes, workers) and times are in seconds. A step lasts as long as its slowest active worker:
overhead + seconds per sample x samples. The overhead includes the time to send the contribution.
"""

import functools
import json
import math
from collections.abc import Sequence
from dataclasses import dataclass, fields
from importlib import resources

import numpy as np

from hydra_node.batching.arrays import BoolArray, FloatArray, IntArray

CLIFF = 5.0  # slowdown when a local batch does not fit in memory
ABSENT = 1e9  # the overhead, in seconds, of a worker that has left

_CONTENTION = 3.0
_SPIKE = 0.5
_TIMER_NOISE = 0.02
_DRIFT_MEMORY = 0.98
_BURST_END_RATE = 0.05
_REJOIN_RATE = 0.03
_UPLOAD_MEGABITS = 16.0
_UPLINK_MEGABITS_PER_SECOND = (3.0, 20.0)


@dataclass(frozen=True, slots=True)
class Scenario:
    """The disturbances in a simulation. Probabilities are per worker and step."""

    drift: float = 0.0  # noise scale of an AR(1) process on log speed
    burst: float = 0.0  # probability that contention starts, a 3x slowdown
    periodic: bool = False  # the same contention at regular intervals
    heat: float = 0.0  # strength of thermal throttling
    jitter: float = 0.1  # standard deviation of log latency
    spikes: float = 0.0  # probability of a 0.5 s latency spike
    churn: float = 0.0  # probability of leaving
    cliff: bool = False  # limited memory
    asymmetric: bool = False  # some workers have slow uplinks
    recorded: bool = False  # the timing noise of real processes
    identical: bool = False  # equal machines and links
    doubling: bool = False  # speeds of 1:2:4:8, repeated for more than four workers
    at_home: bool = False  # each step ends with an upload over a home link
    unreported: float = 0.0  # fraction of the local overhead that is reported as compute time
    per_sample: float = 0.002  # seconds, on the median machine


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
    "recorded": Scenario(recorded=True),
    "homes": Scenario(recorded=True, at_home=True, jitter=0.2, unreported=0.3, per_sample=0.1),
    "identical": Scenario(recorded=True, identical=True, unreported=0.7),
    "identical_homes": Scenario(
        recorded=True, identical=True, at_home=True, jitter=0.2, unreported=0.3, per_sample=0.1
    ),
}


@functools.cache
def recorded_noise() -> FloatArray:
    """Return the times of identical real trainers over their median, written by `benchmarks.batch_processes --record`.

    The shape is (2, recordings, trainers, steps): first the compute times, then the overheads.
    """
    recordings = json.loads(resources.files("harness").joinpath("noise.json").read_text())
    compute, overhead = (np.array([one[part] for one in recordings.values()]) for part in ("compute", "overhead"))
    # A trainer measures its fixed overhead once. The error of that measurement is in its compute times already.
    return np.stack(
        [
            compute / np.median(compute, axis=(1, 2), keepdims=True),
            overhead / np.median(overhead, axis=2, keepdims=True),
        ]
    )


@dataclass(frozen=True, slots=True)
class Costs:
    """Each worker's true costs in one step. A local batch above `limit` is `CLIFF` times slower per sample."""

    overhead: FloatArray
    send: FloatArray  # the part of the overhead that is reported separately
    per_sample: FloatArray
    limit: FloatArray
    present: BoolArray

    def seconds(self, sizes: FloatArray | IntArray) -> FloatArray:
        """Return each worker's time for its local batch; zero for an empty one."""
        slower = np.where(sizes > self.limit, CLIFF, 1.0)
        return np.where(sizes > 0, self.overhead + slower * self.per_sample * sizes, 0.0)

    def step_seconds(self, sizes: FloatArray | IntArray) -> FloatArray:
        """Return the slowest worker's time per episode."""
        slowest: FloatArray = self.seconds(sizes).max(axis=-1)
        return slowest

    def best_seconds(self, total: float) -> FloatArray:
        """Return the oracle's step time per episode, a lower bound for any policy."""
        low, high = np.zeros(len(self.overhead)), np.full(len(self.overhead), 1e4)
        for _ in range(40):
            middle = np.sqrt(np.maximum(low, 1e-4) * high)
            room = np.maximum(middle[:, None] - self.overhead, 0.0) / self.per_sample
            fits = np.where(room > self.limit, np.maximum(self.limit, room / CLIFF), room)
            enough = np.where(self.present, fits, 0.0).sum(axis=-1) >= total
            low, high = np.where(enough, low, middle), np.where(enough, middle, high)
        return high


@dataclass(frozen=True, slots=True)
class Measurements:
    """The noisy timings that workers report; NaN if not measured."""

    compute: FloatArray
    overhead: FloatArray
    send: FloatArray


class _Noise:
    """Random numbers from one generator per episode, so that an episode depends only on its own seed."""

    _BLOCK = 50

    def __init__(self, seeds: Sequence[int], workers: int) -> None:
        self._generators = [np.random.default_rng(seed) for seed in seeds]
        self._workers = workers
        self._index = self._BLOCK
        self._normal = self._uniform = np.zeros(0)

    def next(self) -> tuple[FloatArray, FloatArray]:
        """Return normal (5, episodes, workers) and uniform (4, episodes, workers) samples."""
        if self._index == self._BLOCK:
            shape = (self._BLOCK, 5, self._workers), (self._BLOCK, 4, self._workers)
            self._normal = np.stack([generator.standard_normal(shape[0]) for generator in self._generators], axis=2)
            self._uniform = np.stack([generator.random(shape[1]) for generator in self._generators], axis=2)
            self._index = 0
        self._index += 1
        return self._normal[self._index - 1], self._uniform[self._index - 1]


class Cluster:
    """One episode per (scenario, seed) pair. `costs` holds the true costs of the next step."""

    def __init__(self, scenarios: Sequence[Scenario], seeds: Sequence[int], workers: int, total: int) -> None:
        self.total = total
        self._noise = _Noise(seeds, workers)
        self._scenario = {
            field.name: np.array([[float(getattr(scenario, field.name))] for scenario in scenarios])
            for field in fields(Scenario)
        }
        normal, uniform = self._noise.next()
        varied = 1.0 - self._scenario["identical"]
        doubling = 2.0 ** (1.5 - np.arange(workers) % 4)
        relative_cost = np.where(self._scenario["doubling"] > 0, doubling, np.exp(0.8 * varied * normal[0]))
        self._speed = self._scenario["per_sample"] * relative_cost
        self._latency = 0.080 * np.exp(0.7 * varied * normal[1])
        self._drift = normal[2] * self._scenario["drift"] / math.sqrt(1 - _DRIFT_MEMORY**2)
        self._fixed = 0.010 + 0.040 * np.where(varied, uniform[0], uniform[0][:, :1])
        self._bursting = (self._scenario["burst"] > 0) & (
            uniform[1] < self._scenario["burst"] / (self._scenario["burst"] + _BURST_END_RATE)
        )
        self._period = 12 + np.floor(18 * uniform[2])
        self._phase = np.floor(self._period * uniform[3])
        normal, uniform = self._noise.next()
        self._latency *= np.where((self._scenario["asymmetric"] > 0) & (uniform[0] < 0.3), 4.0, 1.0)
        slowest, fastest = _UPLINK_MEGABITS_PER_SECOND
        uplink = slowest * (fastest / slowest) ** np.where(varied, uniform[2], uniform[2][:, :1])
        self._latency += self._scenario["at_home"] * _UPLOAD_MEGABITS / uplink
        _, recordings, trainers, steps = recorded_noise().shape
        # Each group of workers replays the same recording from its own offset.
        group, self._trainer = np.divmod(np.arange(workers), trainers)
        self._recording, offset = np.divmod((uniform[3][:, :1] * recordings * steps).astype(np.int64), steps)
        self._offset = offset + 11 * group
        self._sent = np.full(self._speed.shape, np.nan)
        memory = np.floor((0.5 + 1.5 * uniform[1]) * total / workers)
        # Ensure that the global batch fits in the combined memory.
        memory = np.ceil(memory * np.maximum(1.0, 1.2 * total / memory.sum(axis=-1, keepdims=True)))
        self._limit = np.where(self._scenario["cliff"] > 0, memory, np.inf)
        self._heat = np.zeros(self._speed.shape)
        self._present = np.ones(self._speed.shape, dtype=bool)
        self._step = 0
        self._timers, self.costs = self._draw(*self._noise.next())

    def _draw(self, normal: FloatArray, uniform: FloatArray) -> tuple[FloatArray, Costs]:
        scenario = self._scenario
        busy = (self._step + self._phase) % self._period < self._period / 4
        contended = self._bursting | (busy & (scenario["periodic"] > 0))
        hot = 1.0 + scenario["heat"] * np.clip((self._heat - 0.6) / 0.4, 0.0, 1.0)
        per_sample = self._speed * np.exp(self._drift + 0.03 * normal[0]) * np.where(contended, _CONTENTION, 1.0) * hot
        latency = self._latency * np.exp(scenario["jitter"] * normal[1]) + _SPIKE * (uniform[0] < scenario["spikes"])
        noise = recorded_noise()
        replayed = noise[:, self._recording, self._trainer, (self._offset + self._step) % noise.shape[-1]]
        slower, delayed = np.where(scenario["recorded"] > 0, replayed, 1.0)
        overhead = np.where(self._present, self._fixed * delayed + latency, ABSENT)
        costs = Costs(overhead, latency * scenario["at_home"], per_sample * slower, self._limit, self._present.copy())
        return np.exp(_TIMER_NOISE * normal[2:4]), costs

    def step(self, sizes: FloatArray | IntArray) -> tuple[FloatArray, Measurements]:
        """Simulate one step; return its duration per episode and the workers' measurements."""
        costs = self.costs
        own = costs.seconds(sizes)
        seconds = own.max(axis=-1)
        compute = np.where(sizes > 0, own - costs.overhead, 0.0)
        local = costs.overhead - costs.send
        unreported = np.where(sizes > 0, self._scenario["unreported"] * local, 0.0)
        measured = Measurements(
            np.where(sizes > 0, (compute + unreported) * self._timers[0], np.nan),
            np.where(costs.present, (local - unreported) * self._timers[1], np.nan),
            self._sent,
        )
        self._sent = np.where(costs.present & (costs.send > 0), costs.send, np.nan)
        self._heat += 0.08 * (compute / seconds[:, None] - self._heat)
        self._advance()
        return seconds, measured

    def _advance(self) -> None:
        normal, uniform = self._noise.next()
        self._step += 1
        self._drift = _DRIFT_MEMORY * self._drift + self._scenario["drift"] * normal[4]
        self._bursting = np.where(self._bursting, uniform[1] >= _BURST_END_RATE, uniform[1] < self._scenario["burst"])
        leaving = self._present & (uniform[2] < self._scenario["churn"])
        alive = self._present.sum(axis=-1, keepdims=True)
        leaving &= alive - np.cumsum(leaving, axis=-1) >= 2
        self._present = (self._present & ~leaving) | (~self._present & (uniform[3] < _REJOIN_RATE))
        self._timers, self.costs = self._draw(normal, uniform)
