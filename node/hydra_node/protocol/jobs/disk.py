"""Keep a node within its disk quota, which covers the block store and the trainer's files."""

import contextlib
import re
import shutil
from collections.abc import Callable
from pathlib import Path

from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import NotPinnedError

GRACE_SECONDS = 600.0  # for blocks that another download has not pinned yet
_INPUT_TAG = re.compile("training/([0-9]+)/")


def usage(store: BlockStore) -> int:
    """Return the bytes that count against the quota. Blocking."""
    size = store.usage().size
    for file in (store.directory.parent / "training").rglob("*"):
        with contextlib.suppress(FileNotFoundError):  # a running job has deleted it
            size += file.stat().st_size if file.is_file() else 0
    return size


def unpin_inputs(store: BlockStore, unused: Callable[[int], bool]) -> None:
    """Leave the weights and data of `unused` jobs to garbage collection. Blocking."""
    for pin in store.pins():
        found = _INPUT_TAG.match(tags.read(store, pin)[0])
        if found and unused(int(found[1])):
            with contextlib.suppress(NotPinnedError):  # removed concurrently
                store.unpin(pin)


def require_room(store: BlockStore, needed: int) -> None:
    """Raise HydraError unless `needed` more bytes fit on the disk and within the quota. Blocking."""
    free = shutil.disk_usage(store.directory).free
    if needed > free:
        raise HydraError(
            f"{store.directory.parent} has {free / 1e9:,.1f} GB free",
            expected=f"{needed / 1e9:,.1f} GB for the job's model, data and checkpoints",
            remedy="free up space, choose another --data-dir, or choose a smaller job",
        )
    quota = store.quota
    if quota is None or usage(store) + needed <= quota:
        return
    store.gc(grace_seconds=GRACE_SECONDS)
    used = usage(store)
    if used + needed > quota:
        raise HydraError(
            f"{used / 1e6:,.1f} MB of the disk quota of {quota / 1e6:,.1f} MB are in use",
            expected=f"room for the job's {needed / 1e6:,.1f} MB",
            remedy="raise it with: hydra-node data limit",
        )


def discard_job(store: BlockStore, training: Path, job_id: int) -> None:
    """Delete all that a trainer keeps for a job, except its metrics. Blocking, and safe to repeat after a crash."""
    folder = training / f"job-{job_id}"
    tags.discard(store, lambda name: name.startswith(f"training/{job_id}/"))
    for path in folder.glob("*"):
        if path.is_dir():
            shutil.rmtree(path)
        elif path.name != "metrics.jsonl":
            path.unlink()
