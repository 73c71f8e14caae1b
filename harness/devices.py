"""A model of volunteer machines, based on public measurements.

- Links: median and spread of fixed broadband in the 67 counties of one US state (Ookla open data, Q2 2020): 80 Mbit/s
  down, 16.5 up, 51 ms RTT to the nearest test server. Upload and download speeds are correlated.
- Latency: RTTs between data centers on five continents (published by IBM Cloud, winter of 2025).
- Compute: an assumed 2 ms per sample, as in `harness.virtual_cluster`.
- Session length: Weibull with shape 0.393 and scale 2.964 hours, as in the ComBoS simulation of SETI@home, whose hosts
  Javadi, Kondo, Vincent and Anderson studied ("Discovering Statistical Models of Availability in Large Distributed
  Systems", 2011): 10 hours on average, but half of them end within 70 minutes.
"""

import math
from dataclasses import dataclass

import numpy as np

MEGABIT = 1e6 / 8
LINKS = np.log([80 * MEGABIT, 16.5 * MEGABIT, 0.051])
SPREAD = np.array([0.65, 0.91, 0.68])
CORRELATION = np.array([[1.0, 0.73, -0.69], [0.73, 1.0, -0.78], [-0.69, -0.78, 1.0]])
ROUND_TRIPS = np.array(
    # Dallas, Frankfurt, Tokyo, Sao Paulo, Sydney; seconds
    [
        [0.00, 0.12, 0.14, 0.14, 0.18],
        [0.12, 0.00, 0.23, 0.19, 0.25],
        [0.14, 0.23, 0.00, 0.28, 0.12],
        [0.14, 0.19, 0.28, 0.00, 0.33],
        [0.18, 0.25, 0.12, 0.33, 0.00],
    ]
)
SHAPE, SCALE = 0.393, 2.964 * 3600
MEAN_SESSION_SECONDS = SCALE * math.gamma(1 + 1 / SHAPE)
"""Mean session length, in seconds."""


@dataclass(frozen=True, slots=True)
class Device:
    """A machine. `down` and `up` are in bytes/s, `last_mile` and `per_sample` in seconds; `place` is a region index."""

    down: float
    up: float
    last_mile: float
    place: int
    per_sample: float

    def delay(self, other: Device) -> float:
        """Return the one-way latency, in seconds."""
        return float(ROUND_TRIPS[self.place, other.place] + self.last_mile + other.last_mile) / 2


def sample_devices(count: int, seed: int) -> list[Device]:
    """Sample `count` machines. For a given seed, a smaller sample is a prefix of a larger one."""
    rng = np.random.default_rng(seed)
    return [_sample_device(rng) for _ in range(count)]


def _sample_device(rng: np.random.Generator) -> Device:
    down, up, last_mile = np.exp(rng.multivariate_normal(LINKS, CORRELATION * np.outer(SPREAD, SPREAD))).tolist()
    return Device(down, up, last_mile, int(rng.integers(5)), 0.002 * math.exp(0.8 * rng.standard_normal()))
