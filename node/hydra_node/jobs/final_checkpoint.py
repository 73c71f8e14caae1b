"""Retrieve a finished job's model: the checkpoint at which the validators' replay arrived."""

import asyncio
from collections import Counter

from hydra_node import settlements
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.events.logs import Event
from hydra_node.errors import HydraError
from hydra_node.storage.errors import StorageError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.journal.journal import MAX_SEGMENT, InvalidJournalError, read_segment


class NoModelError(HydraError):
    """No final checkpoint was posted, or none has a majority."""


async def final_checkpoint(client: ChainClient, ipfs: IpfsClient, job_id: int) -> Cid:
    """Return the CID of the audited model, which validators serve. Raises NoModelError, StorageError.

    Until the job is settled, return the checkpoint that most of its unbanned trainers posted.
    """
    history = client.history
    await asyncio.to_thread(history.refresh)
    if (rounds := settlements.settled_rounds(history, job_id)) and rounds[-1].args["last"]:
        backed = settlements.documents(history, ipfs, rounds[-1])
        if model := await asyncio.to_thread(settlements.majority, backed, lambda document: document.model):
            return Cid.parse(model)
        raise NoModelError(
            f"found no audited model of job {job_id}",
            expected="a job that completed all its steps, and an online validator",
            remedy=f"see: hydra-node job show {job_id}",
        )
    # Fetch each trainer's last record concurrently, because requests to offline trainers are slow to time out.
    last = {str(event.args["trainer"]): event for event in history.find("RecordPosted", jobId=job_id)}
    found = await asyncio.gather(
        *(asyncio.to_thread(_posted_cid, client, ipfs, job_id, event) for event in last.values())
    )
    cids = [checkpoint for checkpoint in found if checkpoint]
    if not cids:
        raise NoModelError(
            f"no trainer has posted the model of job {job_id}",
            expected="a completed job and an online peer that serves its model",
            remedy=f"see: hydra-node job show {job_id}",
        )
    cid, votes = Counter(cids).most_common(1)[0]
    if 2 * votes <= len(cids) + found.count(""):
        raise NoModelError(
            f"no model of job {job_id} has a majority of its trainers", remedy="wait until it is settled"
        )
    return Cid.parse(cid)


def audit_warnings(client: ChainClient, ipfs: IpfsClient, job_id: int) -> tuple[str, ...]:
    """Return the reasons why a job's model may contain false work. Blocking; raises StorageError."""
    history, found = client.history, []
    if not ((rounds := settlements.settled_rounds(history, job_id)) and rounds[-1].args["last"]):
        found.append("the job is not settled, so the model is only what most of its trainers claim")
    elif not settlements.majority(settlements.documents(history, ipfs, rounds[-1]), _fully_checked):
        found.append("validators could not check some of the work that the model includes")
    if history.find("TrainerBanned", jobId=job_id):
        found.append("the model includes the work that cheating trainers contributed before their ban")
    return tuple(found)


def _fully_checked(document: settlements.SettlementDocument) -> bool:
    return not any(each.unpaid.keys() - {"banned", "unfunded"} for each in document.trainers)


def _posted_cid(client: ChainClient, ipfs: IpfsClient, job_id: int, posted: Event) -> str | None:
    """Return a record's checkpoint CID, which may be empty; None if it is unavailable or from a banned trainer."""
    try:
        data = ipfs.cat(Cid.parse(str(posted.args["cid"])), MAX_SEGMENT)
        checkpoint = read_segment(data, bytes(posted.args["digest"])).checkpoint
    except (StorageError, InvalidJournalError):
        return None
    return None if client.training.is_banned(job_id, str(posted.args["trainer"])) else checkpoint
