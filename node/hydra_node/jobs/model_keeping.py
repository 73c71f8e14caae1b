"""Keep the best model of an ended job in its owner's host folder, and export it from there. See `jobs.kept_models`."""

import asyncio
import shutil
from pathlib import Path

import msgspec
from filelock import FileLock

from hydra_node.chain.contracts.lifecycle import job_state
from hydra_node.compute.spec import job_title
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.sides import SIDES_FILE
from hydra_node.errors import HydraError, InvalidOptionError
from hydra_node.evaluation import speakers
from hydra_node.evaluation.validation_text import describe_assessment, describe_results
from hydra_node.events import Listener, ModelExported
from hydra_node.ipfs.atomic_files import atomic_create
from hydra_node.jobs import export
from hydra_node.jobs.candidates import ExportCandidates, open_candidates
from hydra_node.jobs.kept_models import RECORD_FILE, KeptModel, load_kept_model, model_folder
from hydra_node.jobs.kept_texts import TEXTS_FILE, KeptTexts, count_ngrams, load_texts
from hydra_node.jobs.records import save_record
from hydra_node.jobs.trained_model import find_model
from hydra_node.models.exported.ctc_decoding import NGRAMS_FILE
from hydra_node.models.exported.script import SCRIPT_FILE, script_command
from hydra_node.models.recipe import WEIGHTS_FILE
from hydra_node.networks.own_host import own_collections
from hydra_node.session.node import WalletNode
from hydra_node.session.own_host import HOST_FOLDER
from hydra_node.session.session import Session
from hydra_node.system import filesystem


def keep_model(session: Session, number: int) -> None:
    """Export the best model of the ended job `number` into the folder of the session's own host. Blocking.

    Raises:
        HydraError: The session uses another network, or the export fails.
    """
    home = session.config.home
    if own_collections(home, session.host_key) is None:
        raise HydraError("this home has joined another network than its own", remedy="run: hydra-node host start")
    client = session.reader
    client.history.refresh()

    async def keep(report: Listener) -> None:
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(session, host.ipfs, number, report)
            with open_candidates(host.ipfs, trained, home) as candidates:
                await asyncio.to_thread(save_kept, home, candidates, job_state(client.history, number).ended_at)

    session.run(keep)


def save_kept(home: Path, candidates: ExportCandidates, ended_at: int) -> None:
    """Write the chosen model of a paid job into the host's folder, atomically, unless it is there. Blocking."""
    trained = candidates.trained
    number = trained.job_id
    assert number is not None
    assessment = export.public_assessment(candidates)
    kept = KeptModel(
        number=number,
        title=job_title(trained.spec),
        ended_at=ended_at,
        result=describe_results(trained.curve, str(trained.checkpoint), assessment),
        spec_hash=trained.spec.digest(),
        checkpoint=str(trained.checkpoint),
        step=trained.step,
        is_final=trained.is_final,
        metrics=export.exported_metrics(trained, assessment),
        assessment=assessment,
        has_full_ngrams=False,
    )
    # The draft is on the same disk as its target, but in a folder that no backup reads.
    draft = filesystem.private_directory(home / HOST_FOLDER / "run") / "model"
    target = model_folder(home, number)
    with FileLock(draft.with_suffix(".lock")):
        if load_kept_model(home, number):
            return
        filesystem.remove(draft)
        export.write_folder(candidates, draft, export.load_outcome(home, candidates))
        save_record(draft / RECORD_FILE, kept)
        if texts := candidates.texts_by_origin():
            save_record(draft / TEXTS_FILE, texts)
        if trained.validation and trained.validation.sides:
            trained.validation.sides.save(draft)
        export.flush(draft)
        filesystem.private_directory(target.parent)
        filesystem.remove(target)  # whose record is damaged
        filesystem.replace(draft, target)
        filesystem.sync_directory(target.parent)


def export_kept(
    session: Session, kept: KeptModel, path: Path, step: int | None, *, full_ngrams: bool = False
) -> ModelExported:
    """Copy a kept model to `path`, and report and return the event. See `Job.export` for the arguments.

    Raises:
        InvalidOptionError: The request is for another checkpoint than the one that is kept, or for full n-grams
            whose texts are gone.
    """
    export.check_destination(path)
    wants_trained = step is not None or export.is_weights_file(path)
    if step not in (None, kept.step) or (wants_trained and kept.is_baseline):
        what = "its baseline" if kept.is_baseline else f"the model of step {kept.step:,}"
        raise InvalidOptionError(
            f"the host keeps of job {kept.number} only {what}", remedy="omit --step, and name a folder"
        )
    home = session.config.home
    source = model_folder(home, kept.number)
    with atomic_create(path) as temporary:
        if export.is_weights_file(path):
            shutil.copyfile(source / WEIGHTS_FILE, temporary)
        else:
            shutil.copytree(source, temporary, ignore=shutil.ignore_patterns(RECORD_FILE, TEXTS_FILE, SIDES_FILE))
            if (source / NGRAMS_FILE).exists() and full_ngrams != kept.has_full_ngrams:
                _change_ngrams(session, load_texts(source), temporary, is_full=full_ngrams)
            elif full_ngrams and (texts := load_texts(source)):  # a withdrawal may have had them counted anew
                count_ngrams(temporary, texts, is_full=True)

    assessment = kept.assessment and speakers.rename_in_assessment(kept.assessment, Pseudonyms(home).reveal)
    headline = f"{path}: the {'baseline' if kept.is_baseline else 'model'} of job {kept.number}, as the host keeps it"
    lines = [headline, *(describe_assessment(assessment) if assessment else kept.result)]
    if (path / SCRIPT_FILE).exists():
        lines.append(f"to try the model, run: {script_command(path)}")
    figures = (kept.metrics, kept.step, kept.is_final, msgspec.to_builtins(assessment))
    exported = ModelExported("\n".join(lines), kept.checkpoint, str(path), *figures, job=kept.number)
    session.report(exported)
    return exported


def _change_ngrams(session: Session, texts: KeptTexts | None, folder: Path, *, is_full: bool) -> None:
    """Give the copy of a kept model in `folder` its full n-grams in place of the default ones, or the reverse."""
    if texts:
        count_ngrams(folder, texts, is_full=is_full)
    elif is_full:
        raise InvalidOptionError("the host no longer has this model's transcripts", remedy="omit --full-ngrams")
    else:
        filesystem.remove(folder / NGRAMS_FILE)
        session.note(
            "warning: the export lacks this model's n-grams, which spell out its transcripts, and so makes more errors;"
            " to include them, run `job export` with --full-ngrams"
        )
