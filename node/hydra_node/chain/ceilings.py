"""Protocol-wide ceilings on a job's size, which sponsors and validators check. Development chains have none.

If each validator went by its own machine, a sponsor could size a job so that its own stake completes the quorum, obtain
the work, abstain, and be refunded.
"""

from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.errors import HydraError

MAX_JOB_MEMORY_BYTES = 18 * 10**9
MAX_JOB_DISK_BYTES = 10**12


class JobTooLargeError(HydraError):
    """Validators would decline the job, whatever their machines."""


def check_job(chain_id: int, remedy: str, *, memory: int = 0, disk: int = 0) -> None:
    """Raise JobTooLargeError if a job's estimated bytes of memory or disk exceed the ceilings."""
    for name, needed, limit in (("memory", memory, MAX_JOB_MEMORY_BYTES), ("disk", disk, MAX_JOB_DISK_BYTES)):
        if needed > limit and chain_id not in LOCAL_CHAINS:
            raise JobTooLargeError(
                f"the job needs {needed / 1e9:,.1f} GB of {name}, above the ceiling of {limit / 1e9:,.0f} GB",
                remedy=remedy,
            )
