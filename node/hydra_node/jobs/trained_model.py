"""Find the checkpoint that is a job's result, and collect what is known about how validators have checked it."""

import asyncio
import logging
from typing import NamedTuple

import msgspec

from hydra_node.chain.bindings.events import Accused, TrainingOpened
from hydra_node.chain.contracts.client import ChainClient
from hydra_node.chain.contracts.lifecycle import job_state, opening_event
from hydra_node.compute.engine import profiler
from hydra_node.compute.engine.program import Program
from hydra_node.compute.engine.state import read_checkpoint
from hydra_node.compute.engine.state_cache import STATES_FOLDER, StateCache
from hydra_node.compute.optim.optimizers import Vector
from hydra_node.compute.spec import TrainingSpec
from hydra_node.evaluation.curve import Metrics, ValidationCurve
from hydra_node.evaluation.results import Validation
from hydra_node.events import Listener, Note
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs.assurance import Assurance
from hydra_node.jobs.checkpoints.choice import CheckpointChoice, choose_step
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.records import load_own_job
from hydra_node.jobs.validation import fetch_validation
from hydra_node.protocol import settlements
from hydra_node.protocol.jobs.certification_timing import describe_best_effort
from hydra_node.protocol.jobs.certified_head import Certification, certified_head_of
from hydra_node.protocol.jobs.job_files import NoModelError, audit_warnings, checkpoint_limit, load_spec, pin_model
from hydra_node.session.session import Session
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
        validation: The held-out rows and the baseline from the job's plan. None for a stranger's job.
        assurance: What protects the model from a cheating trainer.
        step: The number of optimizer steps that led to the checkpoint.
        is_final: Whether nobody can contest these steps any more.
        curve: The validation results that this machine has measured.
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
        """Whether the job is this user's own, whose base model and chat template are therefore trusted."""
        return self.validation is not None

    @property
    def metrics(self) -> Metrics:
        """The scores on the held-out rows "before" training and "after" this checkpoint. Empty if not measured."""
        point = self.curve.point_of(str(self.checkpoint))
        if point is None:
            return {}
        return {"before": self.curve.metrics_at(self.curve.points[0]), "after": self.curve.metrics_at(point)}


async def find_model(
    session: Session, ipfs: Blocks, job_id: int, report: Listener, step: int | None = None
) -> TrainedModel:
    """Return a job's best checkpoint if the job is this user's own, and otherwise the one that validators publish.

    A job is the user's own if this machine has planned it, or has the wallet that opened it.

    Args:
        session: Reads the chain, and has the home with the kept checkpoints and the curve.
        ipfs: Provides the job's files, and pins its published model.
        job_id: The job, which may still run.
        report: Receives notes on checkpoints that have to be recomputed.
        step: The optimizer steps of another checkpoint to return.

    Raises:
        NoModelError: There is neither a kept checkpoint nor a published one.
        InvalidOptionError: There is none at `step`.
        StorageError: No peer provides a part of the job.
        HydraError: The best checkpoint cannot be found or recomputed.
    """
    client = session.reader
    folder = await asyncio.to_thread(RunFolder.of_job, session.config.home, client, job_id)
    try:
        last = await pin_model(client, ipfs, job_id)
        published = (certified_head_of(client.history, job_id).step, last)
    except NoModelError, settlements.ResultUnavailableError:
        if not folder.checkpoints.steps():
            raise
        published = None
    spec, _ = await asyncio.to_thread(load_spec, client, ipfs, job_id)
    own = await asyncio.to_thread(_own_validation, session, ipfs, job_id, spec, report)
    if own and folder.has_named_model():  # a later job with the default model can have the same spec, and so its record
        own = msgspec.structs.replace(own, may_export_baseline=False)

    if own:
        states = StateCache(session.config.home / STATES_FOLDER)
        choice = CheckpointChoice(client, ipfs, job_id, spec, folder, own, published, report, states)
        step, checkpoint = await choice.find(step)
    elif published:
        step, checkpoint = choose_step(ValidationCurve(), published[:1], step), published[1]
    else:
        raise NoModelError(f"job {job_id} has no certified model yet", remedy="use the wallet that has opened it")
    curve = folder.curve()
    trained = TrainedModel(job_id, spec, checkpoint, validation=own, step=step, is_final=bool(published), curve=curve)
    return await asyncio.to_thread(_with_audit, client, ipfs, job_id, trained)


def _own_validation(
    session: Session, ipfs: Blocks, job_id: int, spec: TrainingSpec, report: Listener
) -> Validation | None:
    """Return the held-out rows and the baseline of a job, or None if it is a stranger's, whose program is not run."""
    if planned := load_own_job(session.config.home, spec.digest()):
        return planned
    if opening_event(session.reader.history, job_id).sponsor not in session.wallet_names():
        return None
    # This is not saved as a record. With one, this machine would also stop the job early, perhaps against its request.
    validation = fetch_validation(ipfs, spec)
    if spec.provenance.dataset and not validation.dataset:
        text = f"warning: job {job_id} has not published its baseline, which may be better than the trained model"
        report(Note(f"{text}; to compare the two, export on the machine that has created the job"))
    return validation


def _with_audit(client: ChainClient, ipfs: Blocks, job_id: int, trained: TrainedModel) -> TrainedModel:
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


def read_trained(ipfs: Blocks, trained: TrainedModel, program: Program) -> Vector:
    """Download the weights of the checkpoint `trained`, and return them as one flat vector. Blocking."""
    profiler.check_memory(trained.spec, None, vectors=2)
    return read_checkpoint(program, ipfs.cat(trained.checkpoint, checkpoint_limit(trained.spec)))
