"""Per-step timing reports from workers."""

from dataclasses import dataclass

MAX_SAMPLES = 2**31 - 1
MAX_SECONDS = 86_400.0  # larger reported values are ignored


@dataclass(frozen=True, slots=True)
class Telemetry:
    """A worker's untrusted report on one step, sent to the leader.

    Attributes:
        samples: Local batch size, including any padding that takes as long as real samples. Where samples differ in
            cost, it is in the units of `packing` instead.
        compute_seconds: Wall time spent on the local batch, including CPU throttling.
        wait_seconds: Time spent waiting for other workers in the previous step.
        overhead_seconds: Time that does not depend on the batch size.
        send_seconds: Time that the previous contribution took to reach its shard owners, without waiting for others.
        observed_seconds: Time from the plan to the finished contribution, or zero if unknown. The leader overwrites
            it with its own measurement, so this field alone can be trusted.
    """

    samples: int
    compute_seconds: float
    wait_seconds: float = 0.0
    overhead_seconds: float = 0.0
    send_seconds: float = 0.0
    observed_seconds: float = 0.0
