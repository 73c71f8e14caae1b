"""The machine that a validator needs in order to judge a job at the protocol's ceilings."""

import shutil

import psutil

from hydra_node.chain.ceilings import MAX_JOB_DISK_BYTES, MAX_JOB_MEMORY_BYTES
from hydra_node.chain.finality import LOCAL_CHAINS
from hydra_node.errors import HydraError
from hydra_node.storage.blockstore.store import BlockStore
from hydra_validator.committee.workers import MEMORY_SHARE


class MachineTooSmallError(HydraError):
    """This machine could not judge the largest job that the protocol admits."""


def check_machine(chain_id: int, store: BlockStore) -> None:
    """Raise MachineTooSmallError unless a job at the ceilings fits. Space that `store` occupies counts as usable."""
    if chain_id in LOCAL_CHAINS:
        return
    for name, present, needed in (
        ("memory", psutil.virtual_memory().total, MAX_JOB_MEMORY_BYTES / MEMORY_SHARE),
        ("disk space", free_disk(store) + store.usage().size, MAX_JOB_DISK_BYTES),
    ):
        if present < needed:
            raise MachineTooSmallError(
                f"this validator has {present / 1e9:,.1f} GB of {name}",
                expected=f"at least {needed / 1e9:,.0f} GB",
                remedy="use a larger machine or --data-dir, or raise the quota with: hydra-node data limit",
            )


def free_disk(store: BlockStore) -> int:
    """Return the bytes that the disk and the quota leave for new blocks."""
    free = shutil.disk_usage(store.directory).free
    return free if (quota := store.quota) is None else min(free, quota - store.usage().size)
