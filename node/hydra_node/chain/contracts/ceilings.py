"""The network-wide limits on the memory and disk that a job may need.

They follow from the smallest machine that the network requires of a validator, so that every validator can check every
job. If each validator instead declined the jobs that are too large for its own machine, a sponsor could choose a size
for which a quorum needs the sponsor's own validators. After receiving the work, those could abstain from the vote on
its pay, and the sponsor would be refunded.
"""

import math
from dataclasses import dataclass
from typing import Self

from hydra_node.chain.bindings.structs import Limits
from hydra_node.errors import HydraError
from hydra_node.system.memory import MEMORY_SHARE, USABLE_SHARE


class JobTooLargeError(HydraError):
    """A job or campaign needs more memory or disk than the network allows, so every validator would decline it."""


@dataclass(frozen=True, slots=True)
class Ceilings:
    """The most bytes of `memory` and `disk` that a job may need on a validator. Each may be infinite."""

    memory: float = math.inf
    disk: float = math.inf

    @classmethod
    def of(cls, limits: Limits) -> Self:
        """Derive the most memory and disk that a job may need from the size of machine that the contracts require."""
        memory = MEMORY_SHARE * USABLE_SHARE * limits.max_memory_bytes
        disk = USABLE_SHARE * limits.max_disk_bytes
        return cls(memory or math.inf, disk or math.inf)

    def check(self, remedy: str, *, memory: int = 0, disk: int = 0) -> None:
        """Raise JobTooLargeError, with this `remedy`, if a job's bytes of `memory` or `disk` exceed the limits."""
        for name, needed, limit in (("memory", memory, self.memory), ("disk", disk, self.disk)):
            if needed > limit:
                raise JobTooLargeError(
                    f"the job needs {needed / 1e9:,.1f} GB of {name}, above the ceiling of {limit / 1e9:,.1f} GB",
                    remedy=remedy,
                )
