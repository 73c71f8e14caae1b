"""Check the arguments of `Client.transcribe`, fetch its model, and run it so that Ctrl+C stops it."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from hydra_node.client.jobs import Job
from hydra_node.errors import InvalidOptionError
from hydra_node.events import Notice, Topic
from hydra_node.session.operation import report_if_canceled
from hydra_node.system import extras, power
from hydra_node.system.options import require_type
from hydra_node.system.sandbox.scratch import temporary_folder
from hydra_node.transcription import TranscriptFormat

if TYPE_CHECKING:
    from hydra_node.events import Listener
    from hydra_node.session.session import Session
    from hydra_node.transcription.archive import TranscriptionRequest


def parse_format(form: str) -> TranscriptFormat:
    """Return the format with this name, in any case. Raises InvalidOptionError."""
    if form.lower() not in tuple(TranscriptFormat):
        raise InvalidOptionError(f"invalid --format {form!r}", expected=", ".join(TranscriptFormat))
    return TranscriptFormat(form.lower())


def request_for(
    files: Sequence[str | Path], out: str | Path, form: str, tiers: Sequence[str], threads: int | None
) -> TranscriptionRequest:
    """Return the request for the arguments of `Client.transcribe`. Raises InvalidOptionError."""
    import joblib

    extras.require("sponsor")
    from hydra_node.transcription.archive import TranscriptionRequest

    for each in (*files, out):
        require_type("a file or folder", each, str | Path)
    folder = Path(out).expanduser()
    if not files or folder.is_file():
        raise InvalidOptionError(f"--out {out} is a file" if files else "no recording is named", expected="a folder")
    return TranscriptionRequest(
        paths=[Path(each).expanduser() for each in files],
        out=folder,
        form=parse_format(form),
        tiers=[tiers] if isinstance(tiers, str) else tiers,
        threads=threads or joblib.cpu_count(),
    )


def transcribe(session: Session, request: TranscriptionRequest, model: Job | str | Path, ray: str = "") -> list[Path]:
    """Carry out a request with a model's folder or with a job's model, and return the files of drafts.

    `ray` is the address of a Ray cluster that runs the model instead of this machine.
    """
    from hydra_node.transcription.archive import transcribe_archive

    with ExitStack() as stack:
        folder = model_folder(model, stack)
        if ray:
            from hydra_node.jobs.verify import connect_to_ray

            stack.callback(connect_to_ray(ray))
        return run_resumable(session, partial(transcribe_archive, replace(request, on_ray=bool(ray)), folder))


def model_folder(model: Job | str | Path, stack: ExitStack) -> Callable[[], Path]:
    """Return a function that returns a model's folder. A job's is exported, and lasts as long as `stack`."""
    require_type("model", model, Job | str | Path)

    def folder() -> Path:
        if isinstance(model, str | Path):
            return Path(model).expanduser()
        export = stack.enter_context(temporary_folder()) / "model"
        model.export(export)
        return export

    return folder


def run_resumable[T](session: Session, work: Callable[[Listener], T]) -> T:
    """Return the result of some long `work` that Ctrl+C stops, and that goes on where it was if it is repeated."""
    from hydra_node.runner.local_training import run_stoppable

    async def run(report: Listener) -> T:
        with report_if_canceled(report, Notice("the same command goes on where it stopped", Topic.INTERRUPTED)):
            return await run_stoppable(partial(work, report))

    with power.stay_awake():
        return session.run(run)
