"""Retrieve a finished job's model: the checkpoint at which the validators' replay arrived."""

import asyncio

from hydra_node import settlements
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.storage.ipld.cid import Cid
from hydra_node.storage.kubo.client import IpfsClient


class NoModelError(HydraError):
    """No final result names a model yet."""


async def final_checkpoint(client: ChainClient, ipfs: IpfsClient, job_id: int) -> Cid:
    """Return the CID of the audited model, which validators serve. Raises NoModelError, StorageError."""
    await asyncio.to_thread(client.history.refresh)
    for settled in settlements.settled_rounds(client.history, job_id)[-1:]:
        if model := (await asyncio.to_thread(settlements.read, ipfs, settled)).model:
            return Cid.parse(model)
    raise NoModelError(
        f"job {job_id} has no audited model",
        expected="a final result that verifies its last step or ends it",
        remedy=f"wait for the validators; see: hydra-node job show {job_id}",
    )


def audit_warnings(client: ChainClient, ipfs: IpfsClient, job_id: int) -> tuple[str, ...]:
    """Return the reasons why an audited model may be incomplete or contain false work. Blocking."""
    settled = settlements.settled_rounds(client.history, job_id)[-1]
    document, steps = settlements.read(ipfs, settled), client.training.terms(job_id).steps
    unchecked = any(each.unpaid.keys() - {"banned", "voided", "pending"} for each in document.trainers)
    false = any(each.offence or "false sum" in each.verdicts for each in document.trainers)
    warnings = {
        f"the job ended after {document.steps:,} of {steps:,} steps": document.steps < steps,
        "validators could not check some of the work that the model includes": unchecked,
        "the model includes the work that cheating trainers contributed before their ban": false,
    }
    return tuple(text for text, applies in warnings.items() if applies)
