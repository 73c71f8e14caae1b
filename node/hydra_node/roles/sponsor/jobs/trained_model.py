"""Find the checkpoint that is a job's result, and collect what is known about how validators have checked it."""

import asyncio
import logging
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import msgspec

from hydra_node.chain.bindings.events import Accused, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import checkpoint_buffers, read_checkpoint
from hydra_node.compute.inputs import open_program
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.evaluation.curve import Metrics, ValidationCurve
from hydra_node.evaluation.results import Validation
from hydra_node.events import report_stage
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.certification_timing import describe_best_effort
from hydra_node.protocol.jobs.certified_head import Certification, certified_head_of
from hydra_node.protocol.jobs.job_files import NoModelError, audit_warnings, checkpoint_limit, load_spec, pin_model
from hydra_node.roles.sponsor.jobs.assurance import Assurance
from hydra_node.roles.sponsor.jobs.checkpoints.folder import RunFolder
from hydra_node.roles.sponsor.jobs.checkpoints.scoring import complete_curve
from hydra_node.roles.sponsor.jobs.records import load_own_job
from hydra_node.system.terminal import pluralize

_log = logging.getLogger(__name__)

NOT_FINAL = "this model is not final: the job is not settled, so an audit or an appeal may still find a false step"
NEVER_FINAL = "this model is not final: the job has ended, but no result is available that confirms its steps"


class TrainedModel(NamedTuple):
    """A checkpoint of a paid job or a local run, with all that an export says about its training and its verification.

    Attributes:
        job_id: The job's ID, or None after a local run.
        spec: What was trained.
        checkpoint: The CID of the trained weights.
        warnings: Reasons to doubt the model.
        certifications: The validators' signed statements about the job's steps.
        validation: The held-out rows and the baseline from the job's plan. None if another machine has planned it.
        assurance: What protects the model from a cheating trainer.
        step: The number of optimizer steps that led to the checkpoint.
        is_final: Whether nobody can contest these steps any more.
        curve: The validation results that this machine has measured during the run.
        best_effort: A text on how much a host's validator has replayed. Empty if the job's audit rate decides that.
    """

    job_id: int | None
    spec: TrainingSpec
    checkpoint: Cid
    warnings: tuple[str, ...] = ()
    certifications: tuple[Certification, ...] = ()
    validation: Validation | None = None
    assurance: Assurance = Assurance.NONE
    step: int = 0
    is_final: bool = True
    curve: ValidationCurve = ValidationCurve()
    best_effort: str = ""

    @property
    def is_own(self) -> bool:
        """Whether this machine has planned the job, and so already trusts its base model and its chat template."""
        return self.validation is not None

    @property
    def metrics(self) -> Metrics:
        """The scores on the held-out rows "before" training and "after" this checkpoint. Empty if not measured."""
        point = self.curve.point_of(str(self.checkpoint))
        if point is None:
            return {}
        return {"before": self.curve.metrics_at(self.curve.points[0]), "after": self.curve.metrics_at(point)}


async def find_model(
    client: ChainClient, ipfs: IpfsClient, home: Path, job_id: int, step: int | None = None
) -> TrainedModel:
    """Return a job's best checkpoint if this machine has planned it, and otherwise the one that validators publish.

    Args:
        client: Reads the chain.
        ipfs: Provides the job's files, and pins its published model.
        home: Holds the kept checkpoints and the curve.
        job_id: The job, which may still run.
        step: The optimizer steps of another checkpoint to return.

    Raises:
        NoModelError: There is neither a kept checkpoint nor a published one.
        InvalidOptionError: There is none at `step`.
        StorageError: No peer provides a part of the job.
    """
    folder = await asyncio.to_thread(RunFolder.of_job, home, client, job_id)
    try:
        last = await pin_model(client, ipfs, job_id)
        published = (certified_head_of(client.history, job_id).step, last)
    except (NoModelError, settlements.ResultUnavailableError):
        if not folder.checkpoints.steps():
            raise
        published = None
    spec, _ = await asyncio.to_thread(load_spec, client, ipfs, job_id)
    own = load_own_job(home, spec.digest())
    if own and folder.has_named_model():  # a later job with the default model can have the same spec, and so its record
        own = msgspec.structs.replace(own, may_export_baseline=False)

    if own and step is None:
        report_stage("choosing the best version of the model")
        try:
            await complete_curve(ipfs, spec, folder, own, published)
        except (HydraError, OSError) as error:
            _log.warning("job %d: taking the last checkpoint, since it cannot be compared: %s", job_id, error)
            step = published[0] if published else folder.checkpoints.steps()[-1]

    curve = folder.curve()
    available = {published[0]} if published else set()
    available.update(folder.checkpoints.steps(), [0] if own else [])
    step = choose_step(curve, available, step)
    if published and step == published[0]:
        checkpoint = published[1]
    else:
        checkpoint = await asyncio.to_thread(store_kept, ipfs, spec, folder, step)
    trained = TrainedModel(job_id, spec, checkpoint, validation=own, step=step, is_final=bool(published), curve=curve)
    return await asyncio.to_thread(_with_audit, client, ipfs, job_id, trained)


def choose_step(curve: ValidationCurve, available: Collection[int], wanted: int | None = None) -> int:
    """Choose the checkpoint to export among the steps that are `available`, and return its step.

    That is the `wanted` step if one is given, or else the best on the validation `curve`, or the latest if no trained
    checkpoint has been measured.

    Raises:
        InvalidOptionError: The wanted step is not available.
    """
    if wanted is not None:
        if wanted not in available:
            steps = ", ".join(map(str, sorted(available)))
            raise InvalidOptionError(f"this machine has no checkpoint of step {wanted}", expected=f"one of {steps}")
        return wanted
    measured = replace(curve, points=tuple(point for point in curve.points if point.step in available))
    if measured.best is None or not measured.points[-1].step:  # the untrained model must not win for lack of rivals
        return max(available)
    if curve.best and curve.best != measured.best:
        _log.warning("the best checkpoint, of step %d, has been deleted from this machine", curve.best.step)
    return measured.best.step


def store_kept(ipfs: IpfsClient, spec: TrainingSpec, folder: RunFolder, step: int) -> Cid:
    """Add the weights that a run's `folder` has saved for `step` to IPFS, and return their CID. Blocking."""
    program = open_program(ipfs, spec)
    parameters = folder.checkpoints.read_parameters(program, step)
    return ipfs.add(checkpoint_buffers(program, parameters, step), pin=False)


def _with_audit(client: ChainClient, ipfs: IpfsClient, job_id: int, trained: TrainedModel) -> TrainedModel:
    """Add what the chain and the latest final round say about the steps that led to a checkpoint. Blocking."""
    history = client.history
    spec = trained.spec
    head = certified_head_of(history, job_id)
    if trained.is_final:
        result = settlements.read(ipfs, settlements.settled_rounds(history, job_id)[-1])
        warnings = audit_warnings(result, spec, trained.step)
        is_replayed = was_fully_replayed(spec, result) and trained.step <= result.steps
    else:
        warnings = (NEVER_FINAL if job_state(history, job_id).ended_at else NOT_FINAL,)
        accusations = len(history.find(Accused, job_id=job_id))
        if accusations:
            warnings += (f"it may include false work, since the job has {pluralize(accusations, 'accusation')}",)
        result = None
        is_replayed = False
    for warning in warnings:
        _log.warning("job %d: %s", job_id, warning)
    (opened,) = history.find(TrainingOpened, job_id=job_id)
    is_hosted = client.rpc.host_key is not None
    assurance = Assurance.of(is_fully_replayed=is_replayed, names_trainers=bool(opened.trainers), is_hosted=is_hosted)
    trained = trained._replace(best_effort=describe_best_effort(spec, client.deployment.chain_id, result))
    return trained._replace(warnings=warnings, certifications=head.certifications, assurance=assurance)


def was_fully_replayed(spec: TrainingSpec, result: settlements.SettlementDocument) -> bool:
    """Return whether a job required validators to recompute every step, and its final `result` shows no false one."""
    # A certified false step proves that its signers did not replay it.
    return spec.audit_rate == 1 and result.steps > 0 and not result.false_steps


def read_trained(ipfs: IpfsClient, trained: TrainedModel, program: Program) -> Vector:
    """Download the weights of the checkpoint `trained`, and return them as one flat vector. Blocking."""
    profiler.check_memory(trained.spec, None, vectors=2)
    return read_checkpoint(program, ipfs.cat(trained.checkpoint, checkpoint_limit(trained.spec)))
