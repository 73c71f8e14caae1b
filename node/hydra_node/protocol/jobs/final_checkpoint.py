"""Retrieve a finished job's model: the parameters that its closing round names."""

import asyncio

from hydra_node.chain.amounts import pluralize
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.job import PROGRAM_EXTRA_BYTES, load_spec, pin, program_files
from hydra_node.protocol.settlements import SettlementDocument


class NoModelError(HydraError):
    """The job has no final result, or the latest one was read and names no model."""


async def final_checkpoint(client: ChainClient, ipfs: IpfsClient, job_id: int) -> Cid:
    """Return the CID of the certified model. Raises NoModelError, ResultUnavailableError, StorageError."""
    await asyncio.to_thread(client.history.refresh)
    rounds = settlements.settled_rounds(client.history, job_id)
    if rounds:
        with settlements.fetching_result(client.history, job_id, f"the result that would name job {job_id}'s model"):
            document = await asyncio.to_thread(settlements.read, ipfs, rounds[-1])
        if document.model:
            return Cid.parse(document.model)
    if lifecycle.job_state(client.history, job_id).ended_at:
        raise NoModelError(
            f"job {job_id} ended without a certified model: {lifecycle.end_reason(client.history, job_id)}",
            remedy=f"see: hydra-node job show {job_id}",
        )
    raise NoModelError(
        f"job {job_id} has no certified model yet",
        expected="a final closing round",
        remedy=f"wait for the validators; see: hydra-node job show {job_id}",
    )


async def pin_model(client: ChainClient, ipfs: IpfsClient, job_id: int, *, tag: str = "") -> Cid:
    """Download and pin what exporting a job's weights needs: its result, spec, program and checkpoint.

    Idempotent, and needs no peers once it has succeeded. The pins are tags below `{tag}/`, by default
    `model/{job_id}/`, because a trainer in the same data directory removes its own pin of the model.

    Returns:
        The CID of the checkpoint.

    Raises:
        NoModelError: The job has no certified model, or none yet.
        ResultUnavailableError: No peer provided a part. Calling again resumes the download.
        StorageError: A part is larger than the spec warrants, or the local store failed.
    """
    checkpoint = await final_checkpoint(client, ipfs, job_id)
    tag = tag or f"model/{job_id}"
    document = settlements.settled_rounds(client.history, job_id)[-1].result.evidence_cid

    def download() -> None:
        pin(ipfs, Cid.parse(document), MAX_BLOCK_BYTES, tag, document)
        spec, _ = load_spec(client, ipfs, job_id, tag=tag)
        pin(ipfs, checkpoint, checkpoint_limit(spec), tag, "model")
        ipfs.publish(checkpoint)
        size = sum(file.size for file in program_files(ipfs, spec))
        pin(ipfs, Cid.parse(spec.program), size + PROGRAM_EXTRA_BYTES, tag, "program")

    with settlements.fetching_result(
        client.history, job_id, f"job {job_id} has the certified model {checkpoint}, but it"
    ):
        await asyncio.to_thread(download)
    return checkpoint


def checkpoint_limit(spec: TrainingSpec) -> int:
    """Return the most bytes that a job's checkpoint may have."""
    return 4 * spec.parameters + PROGRAM_EXTRA_BYTES


def audit_warnings(document: SettlementDocument, planned_steps: int) -> tuple[str, ...]:
    """Return the reasons why the model that a closing round names is incomplete or contains false work."""
    warnings = []
    if document.steps < planned_steps:
        warnings.append(f"the job ended after {document.steps:,} of {planned_steps:,} steps")
    if document.false_steps:
        steps = ", ".join(str(step) for step in document.false_steps)
        warnings.append(f"the model includes false steps that were found only after their certification: {steps}")
    convicted = sum(1 for each in document.trainers if each.offence and each.samples)
    if convicted:
        warnings.append(f"the model includes earlier work of {pluralize(convicted, 'trainer')} convicted of cheating")
    return tuple(warnings)
