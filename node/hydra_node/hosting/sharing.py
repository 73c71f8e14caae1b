"""Remember to which speech model a host's people may dictate.

Only a model that the host keeps can be shared, because a withdrawal reaches the n-grams of those.
"""

from collections.abc import Container
from pathlib import Path

import msgspec

from hydra_node.chain.bindings.events import Certified
from hydra_node.chain.contracts.projection import projection_of
from hydra_node.chain.events.store import EventStore
from hydra_node.errors import HydraError
from hydra_node.hosting.folder import HostFolder
from hydra_node.jobs.kept_models import list_kept_models, load_kept_model, model_folder
from hydra_node.jobs.records import load_record, save_record
from hydra_node.models.exported.script import script_placeholders

_FILE = "shared-model.json"


class ModelNotKeptError(HydraError):
    """A host keeps no speech model of a job, although it may still come to."""


class _Sharing(msgspec.Struct):
    job: int | None = None


def speech_models(folder: HostFolder) -> dict[int, str]:
    """Return the title of each ended job of which a host keeps a speech model, by the job's number."""
    home = folder.path.parent
    kept = list_kept_models(home)
    return {
        each.number: each.title
        for each in kept
        if script_placeholders(model_folder(home, each.number)) == ["RECORDING"]
    }


def describe_wait(history: EventStore, home: Path, sponsors: Container[str], job: int) -> str:
    """Return what a host waits for before it keeps the model of a job, or "" if no such model is on its way.

    A host keeps the models of only its owner, whose accounts are the `sponsors`.
    """
    projection = projection_of(history)
    if job not in projection.trainings or projection.jobs[job].sponsor not in sponsors or load_kept_model(home, job):
        return ""
    if projection.jobs[job].ended_at:
        has_model = history.latest(Certified, job_id=job) is not None
        return f"this computer is still saving the model of job {job}, which takes some minutes" if has_model else ""
    if history.now < projection.jobs[job].work_end:
        return f"the model of job {job} is ready once its training has ended and has been checked"
    return f"the model of job {job} is ready once the last checks of its training have ended"


def share(folder: HostFolder, job: int | None) -> None:
    """Share the model of a job in place of any other or, with None, none. Raises HydraError if it is not kept."""
    if job is not None and job not in speech_models(folder):
        remedy = "name a job on recordings, a few minutes after its last checks have ended"
        raise ModelNotKeptError(f"the host keeps no speech model of job {job}", remedy=remedy)
    save_record(folder.path / _FILE, _Sharing(job))


def shared_job(folder: HostFolder) -> int | None:
    """Return the number of the job whose model a host shares, or None."""
    return (load_record(folder.path / _FILE, _Sharing) or _Sharing()).job


def shared_model(folder: HostFolder) -> Path | None:
    """Return the folder of the model that a host shares, or None."""
    job = shared_job(folder)
    model = model_folder(folder.path.parent, job) if job else None
    return model if model and model.is_dir() else None
