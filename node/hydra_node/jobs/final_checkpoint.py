"""Retrieve a finished job's model: the checkpoint at which the validators' replay arrived."""

import asyncio

from hydra_node import settlements
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.errors import HydraError
from hydra_node.jobs.job import PROGRAM_EXTRA_BYTES, load_spec, pin, program_files
from hydra_node.storage.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.storage.kubo.client import IpfsClient
from hydra_node.training.config.spec import TrainingSpec


class NoModelError(HydraError):
    """The job has no final result, or the latest one was read and names no model."""


async def final_checkpoint(client: ChainClient, ipfs: IpfsClient, job_id: int) -> Cid:
    """Return the CID of the audited model. Raises NoModelError, ResultUnavailableError, StorageError."""
    await asyncio.to_thread(client.history.refresh)
    for settled in settlements.settled_rounds(client.history, job_id)[-1:]:
        with settlements.fetching_result(client.history, job_id, f"the result that would name job {job_id}'s model"):
            if model := (await asyncio.to_thread(settlements.read, ipfs, settled)).model:
                return Cid.parse(model)
    if lifecycle.job_state(client.history, job_id).ended_at:
        raise NoModelError(
            f"job {job_id} ended without an audited model: {lifecycle.end_reason(client.history, job_id)}",
            remedy=f"see: hydra-node job show {job_id}",
        )
    raise NoModelError(
        f"job {job_id} has no audited model yet",
        expected="a final result that verifies its last step or ends it",
        remedy=f"wait for the validators; see: hydra-node job show {job_id}",
    )


async def pin_model(client: ChainClient, ipfs: IpfsClient, job_id: int, *, tag: str = "") -> Cid:
    """Download and pin what exporting a job's weights needs: its result, spec, program and checkpoint.

    Idempotent, and needs no peers once it has succeeded. The pins are tags below `{tag}/`, by default
    `model/{job_id}/`, because a trainer in the same data directory removes its own pin of the model.

    Returns:
        The CID of the checkpoint.

    Raises:
        NoModelError: The job has no audited model, or none yet.
        ResultUnavailableError: No peer provided a part. Calling again resumes the download.
        StorageError: A part is larger than the spec warrants, or the local store failed.
    """
    checkpoint, tag = await final_checkpoint(client, ipfs, job_id), tag or f"model/{job_id}"
    document = settlements.settled_rounds(client.history, job_id)[-1].result.evidence_cid

    def download() -> None:
        pin(ipfs, Cid.parse(document), MAX_BLOCK_BYTES, tag, document)
        spec, _ = load_spec(client, ipfs, job_id, tag=tag)
        pin(ipfs, checkpoint, checkpoint_limit(spec), tag, "model")
        ipfs.publish(checkpoint)
        size = sum(file.size for file in program_files(ipfs, spec))
        pin(ipfs, Cid.parse(spec.program), size + PROGRAM_EXTRA_BYTES, tag, "program")

    with settlements.fetching_result(
        client.history, job_id, f"job {job_id} has the audited model {checkpoint}, but it"
    ):
        await asyncio.to_thread(download)
    return checkpoint


def checkpoint_limit(spec: TrainingSpec) -> int:
    """Return the most bytes that a job's checkpoint may have."""
    return 4 * spec.parameters + PROGRAM_EXTRA_BYTES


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
