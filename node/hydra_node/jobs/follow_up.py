"""Open the job that follows one which a host has stopped because of a withdrawal. Start at `open_follow_up`.

A job's samples cannot change, so the rest of its training becomes a job of its own. That job starts from an export of
the last certified checkpoint, and not of the best one, so that every job of a series makes progress.

Each step can be repeated after a crash: the export is atomic, and an equal request finds the job that it has opened.
"""

from dataclasses import replace
from pathlib import Path

import msgspec

from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.compute.spec import MAX_TITLE_LENGTH, TrainingSpec, job_title
from hydra_node.datasets.errors import InvalidDataError
from hydra_node.errors import HydraError
from hydra_node.jobs import records
from hydra_node.jobs.checkpoints.folder import RunFolder
from hydra_node.jobs.create import create_job
from hydra_node.jobs.export import export_model
from hydra_node.jobs.request import JobRequest
from hydra_node.jobs.saved_request import load_request
from hydra_node.jobs.stopped import StoppedJob, StopState, last_model_folder, stopped_by_own_host
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.recipe import AUTO_MODEL
from hydra_node.protocol.jobs.certified_head import certified_head_of
from hydra_node.protocol.jobs.job_files import load_spec
from hydra_node.session.session import Session
from hydra_node.storage.datasets import run_with_peers
from hydra_node.system import filesystem


def open_follow_up(session: Session, number: int) -> None:
    """Open the job that follows the stopped and ended job `number`, and record the outcome. Blocking.

    A failure that would only repeat itself, as when no item is left, is recorded as final.

    Raises:
        HydraError: The attempt has failed, and a later one may succeed.
    """
    home = session.config.home
    stopped = stopped_by_own_host(session, number)
    if stopped is None:
        raise HydraError("this home has joined another network than its own", remedy="run: hydra-node host start")
    if stopped.state is not StopState.WAITING:
        return
    try:
        outcome = _follow_up(session, msgspec.structs.replace(stopped, failure=""))
    except (InvalidDataError, InvalidRequestError) as error:
        outcome = msgspec.structs.replace(stopped, state=StopState.FAILED, failure=error.what)
    except HydraError as error:
        msgspec.structs.replace(stopped, failure=error.what).save(home)
        raise
    outcome.save(home)


def _follow_up(session: Session, stopped: StoppedJob) -> StoppedJob:
    client, number = session.signer, stopped.number
    client.history.refresh()
    spec, _ = run_with_peers(session, lambda ipfs: load_spec(client, ipfs, number), client)
    done = certified_head_of(client.history, number).step
    if done >= spec.steps:
        return msgspec.structs.replace(stopped, state=StopState.FINISHED)
    saved = load_request(RunFolder.of_job(session.config.home, client, number), spec.provenance.dataset)
    if saved is None:
        raise InvalidRequestError("this computer has no record of the options with which the job was started")
    title = job_title(spec)[:MAX_TITLE_LENGTH]
    again = replace(saved, title=title, request_id=f"after job {number} {spec.digest().hex()}")

    model = _last_model(session, number, spec, done, Path(str(saved.model)))
    own = records.load_own_job(session.config.home, spec.digest())
    if model and done and own and own.sides:
        own.sides.save(model)
    try:
        follow_up = create_job(session, remaining_request(again, spec, done, model) if model else again, wait=False)
    except InvalidRequestError:
        # Only a model that Hydra has chosen may be unable to read the data, since its job can export the baseline.
        if not model or saved.model != AUTO_MODEL:
            raise
        model, follow_up = None, create_job(session, again, wait=False)
    _pass_on_baseline(session, number, follow_up)
    return msgspec.structs.replace(stopped, state=StopState.CONTINUED, follow_up=follow_up, starts_over=not model)


def remaining_request(request: JobRequest, spec: TrainingSpec, done: int, model: Path) -> JobRequest:
    """Return the request for the steps that a job with this `request` and `spec` had left after `done` steps.

    Args:
        request: What the job was asked to do.
        spec: What was planned for the job.
        done: The job's certified steps, which are fewer than all.
        model: The export of the checkpoint after those steps.
    """
    left = (spec.steps - done) / spec.steps
    decay = {"constant": 1.0, "linear": left, "trapezoid": min(1.0, 2 * left)}[spec.optimizer.schedule]
    # An export has weights, and would otherwise get the adapters of a pretrained model.
    is_from_scratch = spec.provenance.description.endswith("from scratch)")
    training = replace(
        request.training,
        epochs=None,
        steps=spec.steps - done,
        batch=spec.global_batch,
        lr=max(1e-12, spec.optimizer.lr * decay),
        lora=0 if is_from_scratch else request.training.lora,
        seed=(spec.seed + 1) % 2**32,  # with the same seed, the new job would begin with the same samples
    )
    overrides = dict(request.spec)
    if "optimizer" in overrides:
        overrides["optimizer"] = {name: value for name, value in overrides["optimizer"].items() if name != "lr"}
    return replace(request, model=model, training=training, spec=overrides)


def _last_model(session: Session, number: int, spec: TrainingSpec, done: int, base: Path) -> Path | None:
    """Return the export from which a job's follow-up starts, or None if that starts with the job's own `base` model."""
    home = session.config.home
    folder = last_model_folder(home, number)
    if folder.exists():
        return folder
    filesystem.remove(folder.parent)  # with what a killed export has left
    filesystem.private_directory(folder.parent)
    if done and spec.provenance.model:  # the export of an `mlp` or a `cnn` cannot be trained further
        exported = export_model(session, number, folder, done)
        records.forget_examples(home, exported.cid)
    elif base.is_relative_to(folder.parents[1].resolve()):  # a follow-up that took no step passes on its own start
        filesystem.replace(base, folder)
    return folder if folder.exists() else None


def _pass_on_baseline(session: Session, number: int, follow_up: int) -> None:
    """Let a follow-up export its baseline if the job `number` could, although the follow-up's request names a model."""
    home, client = session.config.home, session.signer
    client.history.refresh()
    earlier_hash, spec_hash = (opening_event(client.history, each).terms.spec_hash for each in (number, follow_up))
    earlier, own = records.load_own_job(home, earlier_hash), records.load_own_job(home, spec_hash)
    if own and earlier and earlier.may_export_baseline and not RunFolder.of_job(home, client, number).has_named_model():
        records.save_own_job(home, spec_hash, msgspec.structs.replace(own, may_export_baseline=True))
        RunFolder.of_job(home, client, follow_up).forget_named_model()
