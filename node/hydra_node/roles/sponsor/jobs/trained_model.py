"""The result of a job: its trained parameters, and what is known about how they were checked."""

import asyncio
import logging
from typing import NamedTuple

from hydra_node.chain.bindings.events import TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.evaluate import read_checkpoint
from hydra_node.compute.engine.program import Program
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.head import Certification, head_of
from hydra_node.protocol.jobs.job import audit_warnings, checkpoint_limit, load_spec, pin_model
from hydra_node.roles.sponsor.jobs.assurance import Assurance

_log = logging.getLogger(__name__)


class TrainedModel(NamedTuple):
    """A finished job's spec, the CID of its trained parameters, the audit's warnings and its certificates.

    `job_id` is None after a local run. `is_own` says that this process has planned the job, and so already trusts its
    base model.
    """

    job_id: int | None
    spec: TrainingSpec
    checkpoint: Cid
    warnings: tuple[str, ...] = ()
    certifications: tuple[Certification, ...] = ()
    is_own: bool = False
    assurance: Assurance = Assurance.NONE


async def find_model(client: ChainClient, ipfs: IpfsClient, job_id: int) -> TrainedModel:
    """Download and pin a job's model. Raises HydraError and the errors of `pin_model`."""
    checkpoint = await pin_model(client, ipfs, job_id)
    spec, _ = await asyncio.to_thread(load_spec, client, ipfs, job_id)
    document = await asyncio.to_thread(settlements.read, ipfs, settlements.settled_rounds(client.history, job_id)[-1])
    warnings = audit_warnings(document, spec.steps)
    for warning in warnings:
        _log.warning("job %d: %s", job_id, warning)
    certifications = head_of(client.history, job_id).certifications[: document.segments]
    (opened,) = client.history.find(TrainingOpened, job_id=job_id)
    assurance = Assurance.of(is_fully_replayed=was_fully_replayed(spec, document), is_closed=bool(opened.trainers))
    return TrainedModel(job_id, spec, checkpoint, warnings, certifications, assurance=assurance)


def was_fully_replayed(spec: TrainingSpec, result: settlements.SettlementDocument) -> bool:
    """Return whether the committee had to replay each step of a model before certifying it, and seems to have."""
    # A certified false step proves that its signers did not replay it.
    return spec.audit_rate == 1 and result.steps > 0 and not result.false_steps


def read_trained(ipfs: IpfsClient, trained: TrainedModel, program: Program) -> Vector:
    """Return a job's trained parameters as a flat vector. Blocking."""
    profiler.check_memory(trained.spec, None, vectors=2)
    return read_checkpoint(program, ipfs.cat(trained.checkpoint, checkpoint_limit(trained.spec)))
