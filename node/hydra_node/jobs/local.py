"""Train a request on this machine, with no chain, wallet or peers: `hydra-node job create --local`.

The plan, the steps and the export are those of a paid job with one trainer, so both pass through the same weights.
"""

import asyncio
import contextlib
import hashlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

import joblib
import msgspec
from filelock import FileLock, Timeout

from hydra_node.compute.engine.model import FlatModel
from hydra_node.compute.engine.state import InvalidStateError, TrainState, checkpoint_buffers
from hydra_node.compute.engine.state_cache import STATES_FOLDER, StateCache
from hydra_node.compute.inputs import open_program
from hydra_node.compute.spec import InvalidSpecError, TrainingSpec, parse
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.evaluation.checkpoint_scoring import CheckpointScorer
from hydra_node.evaluation.curve import checkpoint_spacing
from hydra_node.evaluation.validation_text import NO_IMPROVEMENT, validation_event
from hydra_node.events import Busy, Listener, ModelExported, Note, Notice, Plan, Topic
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs import export
from hydra_node.jobs.candidates import open_candidates
from hydra_node.jobs.checkpoints.choice import choose_step, store_kept
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.inputs import (
    check_out,
    confirm_data,
    open_store,
    resolve_inputs,
    temporary_store,
)
from hydra_node.jobs.planning import plan_report
from hydra_node.jobs.planning.plan import JobPlan, plan
from hydra_node.jobs.request import JobRequest, PaymentOptions
from hydra_node.jobs.trained_model import TrainedModel
from hydra_node.runner.checkpoints import KeptCheckpoints
from hydra_node.runner.local_training import RESUME_FOLDER, run_stoppable, train_alone
from hydra_node.session import config
from hydra_node.session.operation import report_if_canceled
from hydra_node.session.session import Session
from hydra_node.system import filesystem, power
from hydra_node.system.allocator import release_freed_memory
from hydra_node.system.filesystem import write_private
from hydra_node.system.options import require_type

_NAMED_ONLY_IF_SET = ("beta", "card", "weight_bits")
"""The options that stored runs may lack. Any new one belongs here, or it would rename every interrupted run."""


def plan_locally(session: Session, request: JobRequest) -> Plan:
    """Plan the training of a request on this machine, and report and return the plan, without training."""
    request = _for_this_machine(session, request)
    inputs = resolve_inputs(session, request)
    with temporary_store() as store:

        async def work(report: Listener) -> Plan:
            async with open_store(session, inputs.all_sources(), store) as ipfs:
                planned = await asyncio.to_thread(
                    plan, request, inputs, ipfs, report, publishes=False, is_estimate=True
                )
                return plan_report.report_local_plan(request, planned, report, _count_threads(session))

        return session.run(work)


def train_locally(session: Session, request: JobRequest, out: Path) -> ModelExported:
    """Train the model of a request on this machine, with no chain or peers, and save it as `out`.

    If the run is interrupted, another call with the same request resumes from its last checkpoint.
    """
    request = _for_this_machine(session, request)
    check_out(request, out)
    if request.test is not None and export.is_weights_file(out):
        raise InvalidOptionError("--test cannot score a file of weights", remedy="pass a folder as --out")
    threads = _count_threads(session)
    inputs = resolve_inputs(session, request)
    confirm_data(session, inputs)

    async def work(report: Listener) -> ModelExported:
        async with open_store(session, inputs.all_sources(), store) as ipfs:
            planned = await asyncio.to_thread(plan, request, inputs, ipfs, report, publishes=False)
            release_freed_memory()
            folder = _run_folder(session.config.home / "local", request, planned.spec)
            hint = Notice(f"repeat the request to resume, or delete {folder} to start over", Topic.INTERRUPTED)
            with _locked(folder), report_if_canceled(report, hint):
                spec = _first_spec(folder, planned.spec)
                plan_report.report_local_plan(request, planned._replace(spec=spec), report, threads)
                states = StateCache(session.config.home / STATES_FOLDER)
                train = partial(_train, ipfs, planned._replace(spec=spec), folder, threads, report, states=states)
                trained = await run_stoppable(partial(train, stops_early=request.early_stopping))
                release_freed_memory()
                exported = await _export(ipfs, trained, out, inputs.pseudonyms, report, full_ngrams=request.full_ngrams)
            filesystem.discard(folder)
        return exported

    with power.stay_awake(), temporary_store() as store:
        return session.run(work)


def _train(
    ipfs: Blocks,
    planned: JobPlan,
    path: Path,
    threads: int,
    report: Listener,
    *,
    stops_early: bool,
    states: StateCache,
) -> TrainedModel:
    """Train in the folder `path`, measure checkpoints on the way, and return the best. Blocking."""
    spec = planned.spec
    validation = planned.validation
    folder = RunFolder(KeptCheckpoints(path))
    spacing = checkpoint_spacing(spec, validation.samples, stops_early=stops_early)

    def should_stop(model: FlatModel, state: TrainState) -> bool:
        is_last = state.step == spec.steps
        if not validation.samples or (state.step % spacing and not is_last):
            return False
        earlier = folder.curve()
        if earlier.points and state.step <= earlier.points[-1].step:  # a resumed run repeats some steps
            return stops_early and earlier.has_plateaued
        curve = CheckpointScorer.of(ipfs, model, validation).extend(earlier, state.parameters, state.step)
        if state.step and curve.best == curve.points[-1]:
            folder.checkpoints.add(state)  # before the curve names it
        folder.save_curve(curve)
        folder.prune(spec, capacity=1)
        report(validation_event(curve, curve.points[-1], job=None))
        return stops_early and curve.has_plateaued

    if validation.samples and not folder.curve().points:  # without the scores so far, a run cannot find its best step
        filesystem.discard(path / RESUME_FOLDER)
    train = partial(train_alone, ipfs, spec, threads=threads, report=report, states=states)
    last = train(path, should_stop=should_stop)
    if last.step < spec.steps:
        report(Note(f"stopped early, {NO_IMPROVEMENT}; --no-early-stopping takes all steps"))
    curve = folder.curve()
    step = choose_step(curve, [last.step])
    try:
        checkpoint = _store(ipfs, spec, last) if step == last.step else store_kept(ipfs, spec, folder.checkpoints, step)
    except InvalidStateError:
        report(Note(f"the best checkpoint, of step {step:,}, is missing or damaged, and is being recomputed"))
        again = train(path / "again", should_stop=lambda _, at: at.step == step)
        checkpoint = _store(ipfs, spec, again)
    return TrainedModel(None, spec, checkpoint, validation=validation, step=step, curve=curve)


def _store(ipfs: Blocks, spec: TrainingSpec, state: TrainState) -> Cid:
    return ipfs.add(checkpoint_buffers(open_program(ipfs, spec), state.parameters, state.step))


def _count_threads(session: Session) -> int:
    """Return the threads of a local run: one for each core, unless the setting `threads` says otherwise."""
    setting = config.current(session.config.home).get("threads")
    threads: int = config.parse_setting("threads", setting) if setting else joblib.cpu_count()
    return threads


def _for_this_machine(session: Session, request: JobRequest) -> JobRequest:
    """Return a request whose defaults suit one trainer."""
    require_type("request", request, JobRequest)
    if request.reward != "" or request.payment != PaymentOptions():
        session.note("a local run pays nobody, so the reward and its terms are not used or checked")
    if request.training.min_trainers is None:
        request = replace(request, training=replace(request.training, min_trainers=1))
    return request


def _run_name(request: JobRequest, spec: TrainingSpec) -> str:
    """Return a name that two runs share only if they train the same program on the same samples in the same way."""
    options = {
        name: value
        for name, value in msgspec.to_builtins(request.training).items()
        if value is not None or name not in _NAMED_ONLY_IF_SET
    }
    choices = [msgspec.Raw(msgspec.json.encode(options)), request.links, request.spec]  # in the fields' own order
    identity = msgspec.json.encode([spec.program, spec.dataset, choices], order="deterministic", enc_hook=str)
    return hashlib.sha256(identity).hexdigest()[:32]


def _run_folder(runs: Path, request: JobRequest, spec: TrainingSpec) -> Path:
    """Return the folder of the interrupted run that a request continues, or else that of a new run.

    An upgrade may trace a model as other graphs. Its first gradient or its revision on the hub then identifies it.
    """
    own = runs / _run_name(request, spec)
    for file in () if own.exists() else sorted(runs.glob("*/spec.json")):
        with contextlib.suppress(OSError, InvalidSpecError):  # another request's run may be damaged, or be ending now
            earlier = parse(file.read_bytes())
            is_same_job = file.parent.name == _run_name(request, earlier) and earlier.dataset == spec.dataset
            origins = {(each.provenance.model, each.provenance.revision) for each in (earlier, spec)}
            is_same_revision = len(origins) == 1 and bool(spec.provenance.revision)
            is_same_model = earlier.first_gradient == spec.first_gradient or is_same_revision
            if is_same_job and is_same_model and earlier.parameters == spec.parameters:
                return file.parent
    return own


def _first_spec(folder: Path, planned: TrainingSpec) -> TrainingSpec:
    """Return the spec with which a run began. A new plan may differ, since its batch follows a measured speed."""
    file = folder / "spec.json"
    if not file.exists():
        write_private(file, planned.canonical_bytes())
    return parse(file.read_bytes()).replace(
        program=planned.program, first_gradient=planned.first_gradient, provenance=planned.provenance
    )


@contextlib.contextmanager
def _locked(folder: Path) -> Iterator[None]:
    lock = FileLock(filesystem.private_directory(folder) / "lock")
    try:
        lock.acquire(blocking=False)
    except Timeout:
        raise HydraError("this request is already being trained here", remedy="wait for that run, or stop it") from None
    try:
        yield
    finally:
        lock.release()


async def _export(
    ipfs: Blocks,
    trained: TrainedModel,
    out: Path,
    pseudonyms: Pseudonyms | None,
    report: Listener,
    *,
    full_ngrams: bool,
) -> ModelExported:
    """Compare a checkpoint with the baseline, and save the better one. If that fails, a repeated run resumes here."""
    report(Busy("waiting for the model's results"))
    with open_candidates(ipfs, trained, wants_trained=export.is_weights_file(out), pseudonyms=pseudonyms) as candidates:
        assessment = await asyncio.to_thread(lambda: candidates.assessment)
        report(Busy("waiting for the export"))
        await export.write_model(candidates, out, outcome=None, full_ngrams=full_ngrams)
    await asyncio.to_thread(export.flush, out)  # the checkpoint is deleted next, and a power cut must not take both
    exported = export.describe_export(trained, assessment, out)
    report(exported)
    return exported
