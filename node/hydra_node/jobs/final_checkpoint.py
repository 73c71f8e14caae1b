"""The model that a finished job leaves: the checkpoint that its trainers posted with their last segment."""

import asyncio
from collections import Counter

from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.logs import Event
from hydra_node.errors import HydraError
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.journal.journal import MAX_SEGMENT, InvalidJournalError, read_segment

MAX_CHECKPOINT = 1 << 30


class NoModelError(HydraError):
    """A job that has no model, or none that its trainers agree on."""


async def final_checkpoint(client: ChainClient, ipfs: IpfsClient, job_id: int) -> tuple[Cid, bytes]:
    """The checkpoint (safetensors) that more than half of the trainers who posted one agree on, and its CID.

    Every honest trainer ends with the same bytes. Those who were banned have no say. Raises NoModelError, StorageError.
    """
    history = client.history
    await asyncio.to_thread(history.refresh)
    # The model is named in a trainer's last record. Who has left may take long not to answer: all are asked at once.
    last = {str(event.args["trainer"]): event for event in history.find("RecordPosted", jobId=job_id)}
    found = await asyncio.gather(*(asyncio.to_thread(_named, client, ipfs, job_id, event) for event in last.values()))
    named = [checkpoint for checkpoint in found if checkpoint]
    if not named:
        raise NoModelError(
            f"no trainer has posted the model of job {job_id}",
            expected="a job that is trained to its end, and a peer that serves it",
            remedy=f"see: hydra-node job show {job_id}",
        )
    cid, votes = Counter(named).most_common(1)[0]
    if 2 * votes <= len(named):
        raise NoModelError(f"the trainers of job {job_id} name {len(set(named))} different models")
    return Cid.parse(cid), await asyncio.to_thread(ipfs.cat, Cid.parse(cid), MAX_CHECKPOINT)


def _named(client: ChainClient, ipfs: IpfsClient, job_id: int, posted: Event) -> str:
    """The model's CID in a trainer's record; empty if it names none, nobody serves it, or the trainer was banned."""
    try:
        data = ipfs.cat(Cid.parse(str(posted.args["cid"])), MAX_SEGMENT)
        checkpoint = read_segment(data, bytes(posted.args["digest"])).checkpoint
    except (StorageError, InvalidJournalError):
        return ""
    return "" if client.training.is_banned(job_id, str(posted.args["trainer"])) else checkpoint
