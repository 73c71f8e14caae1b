"""Download, verify and pin the files of a training job: its spec, program, dataset, result and final model.

All of these are named by other parties, so each download has a size limit that follows from the job's spec. To *pin* a
file keeps it from garbage collection, and a *tag* is a named pin that can be removed without affecting others.
"""

from __future__ import annotations

import asyncio
import hashlib
from dataclasses import dataclass
from typing import TYPE_CHECKING

from hydra_node.chain.bindings.events import JobOpened
from hydra_node.chain.bindings.structs import TrainingTerms
from hydra_node.chain.contracts import lifecycle
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import opening_event, wrong_kind
from hydra_node.chain.enums import Kind
from hydra_node.compute.data.samples import SampleSource
from hydra_node.compute.inputs import PROGRAM_EXTRA_BYTES, max_stored_bytes, program_files
from hydra_node.compute.spec import MAX_SPEC_BYTES, TrainingSpec, parse_published
from hydra_node.errors import HydraError
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.blockstore import tags
from hydra_node.ipfs.errors import MalformedNodeError
from hydra_node.ipfs.ipld import dag, large_nodes
from hydra_node.ipfs.ipld.cid import MAX_BLOCK_BYTES, Cid
from hydra_node.ipfs.ipld.unixfs import cid_of, require_unixfs
from hydra_node.protocol import settlements
from hydra_node.protocol.settlements import SettlementDocument
from hydra_node.system.terminal import pluralize

if TYPE_CHECKING:
    from hydra_node.compute.engine.program import Program


MAX_SPEC_DAG_BYTES = 8 * MAX_SPEC_BYTES


@dataclass(frozen=True, slots=True)
class StoredJob:
    """A training job's ID, spec and on-chain terms, without its program and dataset, which a `JobSandbox` can open."""

    job_id: int
    spec: TrainingSpec
    terms: TrainingTerms


@dataclass(frozen=True, slots=True)
class TrainingJob:
    """A training job whose program and data this process has opened.

    Attributes:
        job_id: The job's ID on chain.
        spec: The document that defines the training.
        program: The job's traced graphs and initial weights.
        terms: The pay, stake and number of trainers, as recorded on chain.
        samples: The training split.
        validation: The validation split.
    """

    job_id: int
    spec: TrainingSpec
    program: Program
    terms: TrainingTerms
    samples: SampleSource
    validation: SampleSource


def pin_inputs(ipfs: Blocks, spec: TrainingSpec, tag: str = "") -> None:
    """Download a training job's dataset and program, and keep them from garbage collection. Blocking.

    Neither may take much more space than it declares, since callers check their limits and their disk against that
    size.

    Args:
        ipfs: The block store.
        spec: The job's spec, which names both.
        tag: If given, they are kept by the tags `{tag}/dataset` and `{tag}/program` instead of plain pins. Removing
            those tags leaves other pins intact.

    Raises:
        StorageError: A file is unavailable, malformed or larger than it declares.
    """
    from hydra_node.datasets.sharded import open_dataset

    # Both shapes are checked before any link is followed.
    dataset = open_dataset(ipfs, Cid.parse(spec.dataset))
    program_files(ipfs, spec)
    _pin_checked(ipfs, dataset.cid, max_stored_bytes(dataset.nbytes), tag, "dataset")
    pin_program(ipfs, spec, tag)


def pin_program(ipfs: Blocks, spec: TrainingSpec, tag: str) -> None:
    """Download a job's program (its graphs and initial weights) and pin it like `pin_inputs`. Blocking.

    Raises:
        StorageError: The program is unavailable, malformed or larger than it declares.
    """
    program_bytes = sum(file.size for file in program_files(ipfs, spec))
    pin(ipfs, Cid.parse(spec.program), max_stored_bytes(program_bytes), tag, "program")


def pin(ipfs: Blocks, cid: Cid, max_bytes: int, tag: str, name: str) -> None:
    """Download a file or directory of at most `max_bytes`, and keep it from garbage collection. Blocking.

    It is kept by the tag `{tag}/{name}`, or by a plain pin if `tag` is empty.

    Raises:
        StorageError: The content is unavailable, is too large, or is not a file or directory.
    """
    _pin_checked(ipfs, require_unixfs(cid), max_bytes, tag, name)


def pin_result(ipfs: Blocks, cid: Cid, tag: str) -> None:
    """Download the document behind a job's result, and keep it by the tag `{tag}/{cid}`. Blocking.

    Raises:
        StorageError: The document is unavailable, or links to anything but its own parts.
    """
    document = large_nodes.read(cid, ipfs.block)
    if document.has_links:
        raise MalformedNodeError(f"the result {cid} has links", expected="none")
    _pin_checked(ipfs, cid, MAX_BLOCK_BYTES + document.part_bytes, tag, str(cid))


def _pin_checked(ipfs: Blocks, cid: Cid, max_bytes: int, tag: str, name: str) -> None:
    if tag:
        node = tags.node(f"{tag}/{name}", cid)
        cid = ipfs.put_node(node, pin=False)
        max_bytes += len(dag.encode(node))  # so that the limit on the content does not depend on its name
    ipfs.pin(cid, max_bytes=max_bytes)


def swarm_id(client: ChainClient, job_id: int, launch: int) -> bytes:
    """Return the 32-byte ID of the swarm that trains a job in one `launch`, that is, between two restarts.

    Every signature of a step covers this ID, so no signature is valid in another launch, job or network.
    """
    name = f"hydra-swarm:{client.deployment.chain_id}:{client.training.address.lower()}:{job_id}:{launch}"
    return hashlib.sha256(name.encode()).digest()


def load_spec(client: ChainClient, ipfs: Blocks, job_id: int, *, tag: str = "") -> tuple[TrainingSpec, TrainingTerms]:
    """Download a training job's spec, check it against the job's terms on chain, and return both. Blocking.

    The spec is pinned, by the tag `{tag}/spec` if `tag` is given.

    Raises:
        HydraError: There is no such training job, or its spec is unavailable, malformed or contradicts its terms.
    """
    history = client.history
    if not history.latest(JobOpened, job_id=job_id):
        history.refresh()
    opened = opening_event(history, job_id)
    if opened.kind != Kind.TRAINING:
        raise wrong_kind(job_id, opened.kind)
    terms = lifecycle.training_terms(history, job_id)
    cid = Cid.parse(opened.terms.spec_cid)
    document = ipfs.cat(cid, MAX_SPEC_BYTES)
    if cid_of(document) != cid:  # thousands of tiny blocks would time out for some jurors, and not for others
        raise HydraError(
            f"the spec of job {job_id} is split unusually", expected="the layout of `ipfs add --cid-version=1`"
        )
    spec = parse_published(document, opened.terms.spec_hash)
    pin(ipfs, cid, MAX_SPEC_DAG_BYTES, tag, "spec")
    if (spec.steps, spec.min_trainers, spec.seats) != (terms.steps, terms.min_trainers, terms.seats):
        raise HydraError(
            f"job {job_id}: the spec has {spec.steps} steps for {spec.min_trainers} to {spec.seats} trainers",
            expected=f"the terms: {terms.steps} for {terms.min_trainers} to {terms.seats}",
        )
    return spec, terms


class NoModelError(HydraError):
    """A training job has no certified model to download, because it is still running or has ended without one."""


async def final_checkpoint(client: ChainClient, ipfs: Blocks, job_id: int) -> Cid:
    """Return the CID of the trained parameters that validators certified at the end of a job.

    Raises:
        NoModelError: The job has no certified model, or none yet.
        ResultUnavailableError: No peer provided the result that names the model.
    """
    await asyncio.to_thread(client.history.refresh)
    rounds = settlements.settled_rounds(client.history, job_id)
    if rounds:
        with settlements.explain_missing_result(
            client.history, job_id, f"the result that would name job {job_id}'s model"
        ):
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
        remedy=f"wait for its end; see: hydra-node job show {job_id}",
    )


async def pin_model(client: ChainClient, ipfs: Blocks, job_id: int, *, tag: str = "") -> Cid:
    """Download and pin all that is needed to export a job's trained model: its result, spec, program and checkpoint.

    The call is idempotent, and needs no peers once it has succeeded. The files are kept by tags below `{tag}/`, by
    default `model/{job_id}/`, because a trainer in the same data directory removes its own pin of the model.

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
        pin_result(ipfs, Cid.parse(document), tag)
        spec, _ = load_spec(client, ipfs, job_id, tag=tag)
        pin(ipfs, checkpoint, checkpoint_limit(spec), tag, "model")
        pin_program(ipfs, spec, tag)

    with settlements.explain_missing_result(
        client.history, job_id, f"job {job_id} has the certified model {checkpoint}, but it"
    ):
        await asyncio.to_thread(download)
    return checkpoint


def checkpoint_limit(spec: TrainingSpec) -> int:
    """Return the maximum size in bytes of the file with a job's trained parameters, to bound its download."""
    return 4 * spec.parameters + PROGRAM_EXTRA_BYTES


def audit_warnings(document: SettlementDocument, spec: TrainingSpec, step: int) -> tuple[str, ...]:
    """Return warnings for the user if a job's model after `step` steps is unfinished, or includes the work of cheats.

    `document` is the validators' last result for the job.
    """
    warnings = []
    if document.steps < spec.steps and document.steps <= step:
        warnings.append(f"the job ended after {document.steps:,} of {spec.steps:,} steps")
    steps = ", ".join(str(each) for each in document.false_steps if each < step)
    if steps:
        warnings.append(f"the model includes false steps that were found only after their certification: {steps}")
    convicted = sum(1 for each in document.trainers if each.offense and each.samples)
    if convicted:
        warnings.append(f"the model includes earlier work of {pluralize(convicted, 'trainer')} convicted of cheating")
    return tuple(warnings)
