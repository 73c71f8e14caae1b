"""The machine that a validator needs in order to judge a job at the deployment's ceilings."""

import errno
import shutil

import psutil

from hydra_node.chain.bindings.structs import Limits
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import QuotaExceededError
from hydra_node.system.memory import USABLE_SHARE

_OWN_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.ENOMEM, errno.EIO, errno.EROFS)


class MachineTooSmallError(HydraError):
    """This machine could not judge the largest job that the deployment admits."""


def check_machine(limits: Limits, store: BlockStore) -> None:
    """Raise MachineTooSmallError unless a job at the ceilings fits. Space that `store` occupies counts as usable."""
    for name, present, nominal in (
        ("memory", psutil.virtual_memory().total, limits.max_memory_bytes),
        ("disk space", free_disk(store) + store.used_bytes(), limits.max_disk_bytes),
    ):
        needed = USABLE_SHARE * nominal
        if present < needed:
            raise MachineTooSmallError(
                f"this validator has {present / 1e9:,.1f} GB of {name}",
                expected=f"at least {needed / 1e9:,.1f} GB, for a deployment sized for {nominal / 1e9:,g} GB",
                remedy="use a larger machine or --data-dir, or raise the quota: hydra-node config set disk_limit GB",
            )


def free_disk(store: BlockStore) -> int:
    """Return the bytes that the disk and the quota leave for new blocks."""
    free = shutil.disk_usage(store.directory).free
    quota = store.quota
    return free if quota is None else min(free, quota - store.used_bytes())


def is_own_failure(error: BaseException) -> bool:
    """Return whether an error shows that this machine lacks memory or a working disk, whatever a peer has sent."""
    if isinstance(error, OSError):
        return error.errno in _OWN_ERRNOS
    return isinstance(error, MemoryError | QuotaExceededError)
