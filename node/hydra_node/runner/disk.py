"""Keeps a trainer within its node's disk quota: checks that a job fits, and deletes a job's files afterwards.

The quota covers the block store and the trainer's own files.
"""

import contextlib
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Self

from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import NotPinnedError, StorageError
from hydra_node.ipfs.ipld import dag
from hydra_node.ipfs.ipld.cid import Cid, Multicodec
from hydra_node.system import filesystem

if TYPE_CHECKING:
    from hydra_node.compute.spec import TrainingSpec


GRACE_SECONDS = 600.0  # for blocks that another download has not pinned yet
_INPUT_TAG = re.compile("training/([0-9]+)/")


class StoredInputs(NamedTuple):
    """The CIDs of a training job's program and dataset, and their total size `nbytes`, for planning disk space."""

    program: Cid
    dataset: Cid
    nbytes: int

    @classmethod
    def of(cls, spec: TrainingSpec, nbytes: int) -> Self:
        """Return the program and the dataset that a job's `spec` names, which have `nbytes` bytes together."""
        return cls(Cid.parse(spec.program), Cid.parse(spec.dataset), nbytes)

    def missing_bytes(self, store: BlockStore) -> int:
        """Return how many bytes of the job's program and dataset are not in the block store yet. Blocking."""
        return max(0, self.nbytes - sum(store.present_sizes([self.program, self.dataset])))


def usage(store: BlockStore) -> int:
    """Return the bytes on disk that count against the node's quota: its block store and its trainer's files.

    Blocking.
    """
    return store.used_bytes() + _folder_bytes(store.directory.parent / "training")


def _folder_bytes(folder: Path) -> int:
    size = 0
    for file in folder.rglob("*"):
        with contextlib.suppress(FileNotFoundError, PermissionError):  # a running job is deleting it
            size += file.stat().st_size if file.is_file() else 0
    return size


def trainer_quota(store: BlockStore) -> int:
    """Return how many bytes of disk the node may use while training: its configured quota, if it has one. Blocking.

    Otherwise it is half of the disk space that other programs' files leave.
    """
    if store.quota is not None:
        return store.quota
    return (shutil.disk_usage(store.directory).free + usage(store)) // 2


def cache_folder(training: Path, job_id: int) -> Path:
    """Return the folder in which a trainer keeps the results of a job's frozen layers, across pauses and restarts."""
    return training / f"job-{job_id}" / "cache"


def room_for_cache(store: BlockStore, folder: Path, needed: int, inputs: StoredInputs) -> int:
    """Return the bytes of the node's quota that a job's cache may take, beside all else that the job needs. Blocking.

    Args:
        store: The node's block store.
        folder: The job's `cache_folder`.
        needed: The bytes that the job needs without a cache, including all of its `inputs`.
        inputs: The job's program and dataset.
    """
    stored = _folder_bytes(folder.parent) + inputs.nbytes - inputs.missing_bytes(store)
    return max(0, trainer_quota(store) - (usage(store) - stored) - needed)


def unpin_inputs(store: BlockStore, unused: Callable[[int], bool]) -> None:
    """Unpin the program and dataset of each job for whose ID `unused` is true, so that they can be collected.

    Samples that contributors gave are deleted at once, since this node would not learn of their withdrawal. Blocking.
    """
    from hydra_node.runner import kept_weights

    kept_weights.release_if_damaged(store)
    for pin in store.pins():
        name, content = tags.read(store, pin)
        found = _INPUT_TAG.match(name)
        if not (found and unused(int(found[1]))):
            continue
        if _has_contributors(store, content):
            store.discard(pin)
        else:
            with contextlib.suppress(NotPinnedError):  # removed concurrently
                store.unpin(pin)


def _has_contributors(store: BlockStore, content: Cid) -> bool:
    from hydra_node.datasets.sharded import open_dataset
    from hydra_node.ipfs.blockstore.offline import StoreClient

    try:
        return bool(open_dataset(StoreClient(store), content).lineage.origins)
    except HydraError:  # a program or a spec
        return False


def require_room(store: BlockStore, needed: int, inputs: StoredInputs | None = None) -> None:
    """Check that a job fits on the disk and within the node's quota, after collecting garbage if necessary. Blocking.

    Args:
        store: The node's block store.
        needed: The bytes that the job needs, including all of its `inputs`.
        inputs: The job's program and dataset. Blocks that are already stored need no further room.

    Raises:
        HydraError: There is not enough room even so.
    """
    from hydra_node.runner import kept_weights

    with contextlib.suppress(HydraError):
        _check_room(store, needed, inputs)
        return
    kept_weights.release_if_damaged(store)
    store.gc(grace_seconds=GRACE_SECONDS)
    try:
        _check_room(store, needed, inputs)
    except HydraError:
        # Only for a job that then fits, or anybody could delete the weights by opening one that is too large.
        _check_room(store, needed - kept_weights.stored_bytes(store), inputs)
        kept_weights.release(store)
        _check_room(store, needed, inputs)


def _check_room(store: BlockStore, needed: int, inputs: StoredInputs | None) -> None:
    if inputs is not None:
        needed -= inputs.nbytes - inputs.missing_bytes(store)
    free = shutil.disk_usage(store.directory).free
    if needed > free:
        raise HydraError(
            f"{store.directory.parent} has {free / 1e9:,.1f} GB free",
            expected=f"{needed / 1e9:,.1f} GB for the job's model, data and checkpoints",
            remedy="free up space, choose another --data-dir, or choose a smaller job",
        )
    quota = trainer_quota(store)
    used = usage(store)
    if used + needed > quota:
        raise HydraError(
            f"{used / 1e6:,.1f} MB of the disk quota of {quota / 1e6:,.1f} MB are in use",
            expected=f"room for the job's {needed / 1e6:,.1f} MB",
            remedy="raise it with: hydra-node config set disk_limit GB",
        )


def discard_job(store: BlockStore, training: Path, job_id: int) -> None:
    """Delete a job's pinned inputs from the block store, and its files from the trainer's folder `training`.

    Its frozen weights stay until another job's replace them, or their room is needed. Blocking, and safe to repeat
    after a crash.
    """
    from hydra_node.runner import kept_weights

    folder = training / f"job-{job_id}"
    kept_weights.keep(store, job_id)
    tags.discard(store, lambda name: name.startswith(f"training/{job_id}/"))
    for path in folder.glob("*"):
        filesystem.discard(path)


def discard_samples(store: BlockStore, dataset: Cid) -> None:
    """Delete the blocks of a dataset that nothing pins, such as the samples that were fetched while training.

    Blocking.
    """
    # To discard the dataset itself would remove its pin, if the node's owner has made one.
    holder = dag.encode([dataset])
    cid = Cid.of(Multicodec.DAG_CBOR, holder)
    with contextlib.suppress(StorageError):  # the quota is used up; garbage collection then deletes the blocks
        store.put(cid, holder)
        store.discard(cid)


def discard_restored_jobs(store: BlockStore, training: Path, history: EventStore) -> None:
    """Delete a trainer's files for all jobs if the network's host has reset its chain to a backup, once per reset.

    After a reset, the files in the folder `training` hold steps that the chain no longer knows, and a job's number may
    belong to another job. Nothing of value is lost, because the validator has each job's last certified state.
    Blocking, and safe to repeat after a crash.
    """
    if not history.rollbacks:
        return
    done = training / f"restored-{history.rollbacks[-1].lost_hash[-8:]}"
    if not done.exists():
        for folder in training.glob("job-*"):
            discard_job(store, training, int(folder.name.removeprefix("job-")))
        filesystem.remove(filesystem.private_directory(training) / "dropped")
        done.touch()
