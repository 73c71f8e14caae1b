"""Which of a job's inputs a trainer downloads before it starts.

Sixteen trainers that each download 1.5 GB of samples from one home wait for hours, although each trains on a sixteenth
of them in a pass. A trainer therefore fetches a large dataset on demand: in each step, only the shards of its own
samples. Its sandbox reads them through the block store, which verifies and keeps them. A job of several passes would
wait for the same samples in every pass, so its trainers also download the rest while they train.
"""

import asyncio
import logging

from hydra_node.compute.inputs import with_links
from hydra_node.compute.spec import TrainingSpec
from hydra_node.datasets.sharded import open_dataset
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.blockstore.fetching import DagBudget
from hydra_node.ipfs.blockstore.store import BlockStore
from hydra_node.ipfs.errors import StorageError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.p2p.host import Host
from hydra_node.p2p.tasks import race
from hydra_node.protocol.jobs.job_files import StoredJob, pin_inputs, pin_program

MAX_PINNED_BYTES = 16 * 10**6
"""The largest dataset that is downloaded in advance. The first few batches would touch most of its shards anyway."""
_MIN_PASSES = 1.5
_BUDGET_POLL_SECONDS = 0.5

_log = logging.getLogger(__name__)


def on_demand_bytes(ipfs: IpfsClient, spec: TrainingSpec) -> int:
    """Return the size of a job's dataset if trainers fetch the dataset on demand, and else 0. Blocking."""
    size = open_dataset(ipfs, Cid.parse(spec.dataset)).nbytes
    return size if size > MAX_PINNED_BYTES else 0


def pin_for_start(ipfs: IpfsClient, spec: TrainingSpec, tag: str) -> None:
    """Download and pin a job's program, and its dataset if that is small, as `pin_inputs` does. Blocking."""
    if on_demand_bytes(ipfs, spec):
        pin_program(ipfs, spec, tag)
    else:
        pin_inputs(ipfs, spec, tag)


def has_pinned_dataset(store: BlockStore, job: StoredJob) -> bool:
    """Return whether a trainer has downloaded a job's whole dataset, so that no step needs to fetch samples."""
    return tags.exists(store, f"training/{job.job_id}/dataset", Cid.parse(job.spec.dataset))


async def download_rest(host: Host, job: StoredJob) -> None:
    """Download and pin a job's dataset, unless the job takes less than one and a half passes over the dataset.

    Downloaders serve each other, so the sponsor need not send a copy to each. A failure is only logged, because each
    step fetches the samples that it still lacks, and reports what is wrong with those.
    """
    spec = job.spec
    try:
        dataset = await asyncio.to_thread(open_dataset, host.ipfs, Cid.parse(spec.dataset))
        if spec.steps * spec.global_batch < _MIN_PASSES * len(dataset):
            return
        # Pinning would download too, but in a thread that a pause could not cancel.
        budget = DagBudget(host.store, with_links(dataset.nbytes))
        await race(host.reader.fetch_dag(dataset.cid, budget), _enforce(budget))
        await asyncio.to_thread(pin_inputs, host.ipfs, spec, f"training/{job.job_id}")
    except StorageError as error:
        _log.warning("the download of the job's samples has stopped, so each step fetches its own: %s", error)


async def _enforce(budget: DagBudget) -> None:
    """Raise TooLargeError once a download exceeds its budget, which the download checks only between large batches."""
    while True:
        await asyncio.sleep(_BUDGET_POLL_SECONDS)
        await asyncio.to_thread(budget.count_arrivals)
