"""The timings that a worker reports to the swarm's leader after each step, from which later batch sizes are chosen."""

from dataclasses import dataclass

MAX_SAMPLES = 2**31 - 1
MAX_SECONDS = 86_400.0  # larger reported values are ignored


@dataclass(frozen=True, slots=True)
class Telemetry:
    """A worker's timings of one training step, which it reports to the leader. The leader does not trust them.

    Attributes:
        samples: The local batch size, including any padding that takes as long as real samples. Where samples differ in
            cost, it is in the units of `packing` instead.
        compute_seconds: The wall time spent on the local batch, including CPU throttling.
        wait_seconds: The time spent waiting for other workers in the previous step. The all-reduce fills it in.
        overhead_seconds: The time that does not depend on the batch size.
        send_seconds: The time that the previous gradient took to upload. The all-reduce fills it in.
        observed_seconds: The time from the plan to the finished gradient, or zero if unknown. The leader overwrites it
            with its own measurement, so this field alone can be trusted.
    """

    samples: int
    compute_seconds: float
    wait_seconds: float = 0.0
    overhead_seconds: float = 0.0
    send_seconds: float = 0.0
    observed_seconds: float = 0.0
