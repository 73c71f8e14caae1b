"""The ceilings on a job's size, which follow from the machine that a deployment requires of its validators.

If each validator went by its own machine, a sponsor could size a job so that its own stake completes the quorum, obtain
the work, abstain, and be refunded.
"""

import math
from dataclasses import dataclass
from typing import Self

from hydra_node.chain.bindings.structs import Limits
from hydra_node.errors import HydraError
from hydra_node.system.memory import MEMORY_SHARE, USABLE_SHARE


class JobTooLargeError(HydraError):
    """Validators would decline the job, whatever their machines."""


@dataclass(frozen=True, slots=True)
class Ceilings:
    """The most bytes that a job may need of a validator. They are infinite where a deployment sets none."""

    memory: float = math.inf
    disk: float = math.inf

    @classmethod
    def of(cls, limits: Limits) -> Self:
        """Return what fits the smallest machine that a deployment admits, given its `escrow.limits()`."""
        memory = MEMORY_SHARE * USABLE_SHARE * limits.max_memory_bytes
        disk = USABLE_SHARE * limits.max_disk_bytes
        return cls(memory or math.inf, disk or math.inf)

    def check(self, remedy: str, *, memory: int = 0, disk: int = 0) -> None:
        """Raise JobTooLargeError if a job's estimated bytes of memory or disk exceed the ceilings."""
        for name, needed, limit in (("memory", memory, self.memory), ("disk", disk, self.disk)):
            if needed > limit:
                raise JobTooLargeError(
                    f"the job needs {needed / 1e9:,.1f} GB of {name}, above the ceiling of {limit / 1e9:,.1f} GB",
                    remedy=remedy,
                )
