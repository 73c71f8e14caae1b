"""Checks of a validator's memory and disk. Each deployment names a machine size that all its jobs may assume."""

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
    """This machine has too little memory or disk space to judge the largest job that the deployment admits."""


def check_machine(limits: Limits, store: BlockStore) -> None:
    """Raise MachineTooSmallError unless this machine has the memory and disk space that the deployment's jobs may
    assume.

    The space that `store` already occupies counts as available.
    """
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
    """Return how many more bytes a block store can take, given its disk's free space and its quota."""
    free = shutil.disk_usage(store.directory).free
    quota = store.quota
    return free if quota is None else min(free, quota - store.used_bytes())


def is_own_failure(error: BaseException) -> bool:
    """Return whether an error is this machine's own fault, such as a full disk, and not that of a peer's input.

    A validator must not report an input as missing or false because of such an error.
    """
    if isinstance(error, OSError):
        return error.errno in _OWN_ERRNOS
    return isinstance(error, MemoryError | QuotaExceededError)
