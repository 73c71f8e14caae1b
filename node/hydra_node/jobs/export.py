"""Save a job's model as a folder with a model card, or as one file of weights."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from hydra_node.chain.enums import Kind
from hydra_node.compute.inputs import open_program
from hydra_node.errors import HydraError, InvalidOptionError, UnsupportedModelError
from hydra_node.escrow.listing import require_job
from hydra_node.evaluation import outcome_text, speakers
from hydra_node.evaluation.curve import Metrics
from hydra_node.evaluation.metrics import Metric
from hydra_node.evaluation.results import Assessment, Outcome
from hydra_node.evaluation.validation_text import describe_examples, describe_results
from hydra_node.events import Busy, Listener, ModelExported
from hydra_node.ipfs.atomic_files import atomic_create, atomic_write, require_absent
from hydra_node.ipfs.blocks import Blocks
from hydra_node.jobs import records
from hydra_node.jobs.candidates import ExportCandidates, open_candidates
from hydra_node.jobs.model_card import render_card
from hydra_node.jobs.trained_model import TrainedModel, find_model, read_trained
from hydra_node.models.exported import data_terms
from hydra_node.models.exported.baseline_model import BaselineModel
from hydra_node.models.exported.script import SCRIPT_FILE, script_command, write_script
from hydra_node.models.exported.weights import write_description
from hydra_node.models.huggingface.modelfile import write_modelfile
from hydra_node.models.recipe import WEIGHTS_FILE, NetworkRecipe, is_language_model
from hydra_node.protocol import settlements
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session

if TYPE_CHECKING:
    from torch import nn

CARD_FILE = "README.md"


async def write_model(
    candidates: ExportCandidates, path: Path, outcome: Outcome | None, *, full_ngrams: bool = False
) -> None:
    """Atomically create `path`: a .safetensors file with the trained weights, or else a folder with the chosen model.

    A folder's model card includes `outcome`, the model's results on a test set, if there are any.
    With `full_ngrams`, a speech model's n-grams spell out all of its texts.
    """
    with atomic_create(path) as temporary:
        if is_weights_file(path):
            await asyncio.to_thread(lambda: shutil.copyfile(candidates.trained_folder / WEIGHTS_FILE, temporary))
        else:
            await asyncio.to_thread(write_folder, candidates, temporary, outcome)
            if full_ngrams:
                await asyncio.to_thread(candidates.write_full_ngrams, temporary)


def flush(out: Path) -> None:
    """Write an exported folder or file through to the disk, so that it survives a power cut. Blocking."""
    for path in filter(Path.is_file, (out, *out.rglob("*"))):
        with path.open("rb+") as file:
            os.fsync(file.fileno())


def is_weights_file(path: Path) -> bool:
    """Return whether an export to `path` is only the trained model's weights, instead of a folder."""
    return path.suffix == ".safetensors"


def write_folder(candidates: ExportCandidates, folder: Path, outcome: Outcome | None = None) -> None:
    """Create a folder with the model that a job exports, its card and its script. Blocking.

    Args:
        candidates: The job's models. The chosen one is moved into the new folder, so this must be their last use.
        folder: The folder to create.
        outcome: The model's results on a test set, for the card.

    Raises:
        StorageError: No peer provides the weights or the checkpoint.
        InsufficientMemoryError: The model does not fit in memory.
    """
    trained = candidates.trained
    recipe = candidates.chosen_recipe
    shutil.move(candidates.chosen_folder, folder)
    baseline_model = BaselineModel.read(folder)
    write_script(folder, recipe, baseline_model.method if baseline_model else None)
    if isinstance(recipe, NetworkRecipe):
        from hydra_node.models.exported.onnx_model import write_onnx  # importing onnx takes a second

        write_description(folder, recipe)
        write_onnx(folder, recipe)
    if is_language_model(recipe) and trained.is_own:  # a stranger's chat template is not run
        write_modelfile(folder, recipe)
    (folder / CARD_FILE).write_bytes(_card(candidates, outcome, folder))
    data_terms.save(folder, trained.spec.provenance.data_terms)
    if trained.metrics:
        assessment = public_assessment(candidates)
        figures = {**exported_metrics(trained, assessment), "assessment": _to_json(assessment)}
        (folder / "metrics.json").write_text(json.dumps(figures, indent=2), encoding="utf-8", newline="\n")


def exported_metrics(trained: TrainedModel, assessment: Assessment | None) -> Metrics:
    """Return a job's validation results, in which `after` describes the exported model even if that is the baseline."""
    if not (trained.metrics and assessment and assessment.exports_baseline):
        return trained.metrics
    exported = trained.metrics["before"]
    if assessment.baseline:
        score = assessment.baseline.score
        figures = {assessment.metric.name.lower(): score.value, "low": score.low, "high": score.high}
        exported = {name: value for name, value in figures.items() if value is not None} | {"samples": score.rows}
    return {"before": trained.metrics["before"], "after": exported, "trained": trained.metrics["after"]}


def _to_json(assessment: Assessment | None) -> dict[str, Any] | None:
    """Return an assessment as JSON values, without the examples that quote the data."""
    return dict(msgspec.to_builtins(msgspec.structs.replace(assessment, examples=[]))) if assessment else None


def public_assessment(candidates: ExportCandidates) -> Assessment | None:
    """Return a job's assessment as an export may publish it: with pseudonyms, and without quoting the data."""
    if candidates.assessment is None:
        return None
    assessment = speakers.rename_in_assessment(candidates.assessment, candidates.pseudonyms.conceal)
    return msgspec.structs.replace(assessment, examples=[])


def _card(candidates: ExportCandidates, outcome: Outcome | None, folder: Path) -> bytes:
    if outcome and outcome.metric is Metric.CHARACTER_ERROR:
        outcome = speakers.rename_in_outcome(outcome, candidates.pseudonyms.conceal)
    test_results = outcome_text.format_for_card(outcome)
    assessment = public_assessment(candidates)
    recipe = candidates.chosen_recipe
    return render_card(candidates.trained, recipe, assessment, test_results=test_results, folder=folder).encode()


def describe_export(trained: TrainedModel, assessment: Assessment | None, path: Path, *further: str) -> ModelExported:
    """Return the event that says which model was saved at `path` and how good it is, with `further` lines."""
    checkpoint = str(trained.checkpoint)
    origin = f"job {trained.job_id}" if trained.job_id else "this run"
    steps = f"step {trained.step:,} of {trained.spec.steps:,}"
    caveat = "" if trained.is_final else " (not final)"
    headline = f"{path}: the model of {origin} at {steps}{caveat}, {checkpoint}"
    if assessment and assessment.exports_baseline:
        headline = f"{path}: the untrained model of {origin}"
        if assessment.baseline:
            headline = f"{path}: the baseline of {origin}, fitted on {assessment.baseline.fitted_rows:,} rows"
        option = f"job export {trained.job_id} --step {trained.step}" if trained.job_id else "job create with --model"
        further = (*further, f"to get the trained model instead, run {option}")
    lines = [
        *describe_examples(assessment),
        headline,
        *describe_results(trained.curve, checkpoint, assessment),
        *further,
    ]
    if (path / SCRIPT_FILE).exists():
        lines.append(f"to try the model, run: {script_command(path)}")
    figures = (exported_metrics(trained, assessment), trained.step, trained.is_final, _to_json(assessment))
    return ModelExported("\n".join(lines), checkpoint, str(path), *figures, job=trained.job_id)


def check_destination(path: Path) -> None:
    """Raise a HydraError if a model cannot be exported to `path`, because that exists or its parent does not."""
    if not path.absolute().parent.is_dir():
        raise InvalidOptionError(f"directory {path.parent} does not exist", remedy="create it, or choose another")
    require_absent(path)


def export_model(
    session: Session, number: int, path: Path, step: int | None = None, *, full_ngrams: bool = False
) -> ModelExported:
    """Download a paid job's best model, or its checkpoint of `step`, and save it at `path`. See `Job.export`."""
    check_destination(path)
    client = session.reader
    require_job(client, number, Kind.TRAINING)

    async def download(report: Listener) -> ModelExported:
        report(Busy("waiting for the model"))
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(session, host.ipfs, number, report, step)
            wants_trained = step is not None or is_weights_file(path)
            with open_candidates(host.ipfs, trained, session.config.home, wants_trained=wants_trained) as candidates:
                return await export_found(session, candidates, path, report, full_ngrams=full_ngrams)

    return session.run(download)


async def export_found(
    session: Session, candidates: ExportCandidates, path: Path, report: Listener, *, full_ngrams: bool = False
) -> ModelExported:
    """Save the model that `candidates` chooses for a paid job at `path`, and report and return the event.

    The model card includes the latest results on a test set, if this machine has any.
    """
    trained = candidates.trained
    number = trained.job_id
    assert number is not None
    home = session.config.home
    with settlements.explain_missing_result(session.reader.history, number, f"the model of job {number}"):
        outcome = await asyncio.to_thread(load_outcome, home, candidates)
        await write_model(candidates, path, outcome, full_ngrams=full_ngrams)

    lines = [outcome_text.headline(outcome)] if outcome else []
    exported = describe_export(trained, candidates.assessment, path, *lines)
    report(exported)
    return exported


def load_outcome(home: Path, candidates: ExportCandidates) -> Outcome | None:
    """Load the saved test results of the model that a job exports, or return None if there are none. Blocking.

    Results of the trained model do not count if the baseline is exported, nor the reverse.
    """
    is_baseline = candidates.exports_baseline
    outcome = records.load_outcome(home, str(candidates.trained.checkpoint))
    return outcome if outcome and outcome.is_baseline == is_baseline else None


def rewrite_card(home: Path, ipfs: Blocks, trained: TrainedModel, exported: ModelExported) -> None:
    """Write the model card of an `exported` folder anew, as when the job has since been settled. Blocking.

    `trained` must be the checkpoint that was exported there.

    Raises:
        HydraError: The comparison with the baseline had failed, and now chooses the other model.
    """
    with open_candidates(ipfs, trained, home) as candidates:
        if candidates.exports_baseline != bool(exported.assessment and exported.assessment["exports_baseline"]):
            remedy = f"run: hydra-node job export {trained.job_id} --out FOLDER"
            raise HydraError("the comparison with the baseline now chooses the other model", remedy=remedy)
        with atomic_write(Path(exported.file) / CARD_FILE) as file:
            file.write(_card(candidates, load_outcome(home, candidates), Path(exported.file)))


def load_into(session: Session, number: int, model: nn.Module) -> None:
    """Copy a job's trained parameters into a module. If it lacks one, raise UnsupportedModelError and copy none."""
    import torch

    client = session.reader
    client.history.refresh()

    async def fetch(report: Listener) -> Mapping[str, Any]:
        async with WalletNode(session).guest(client) as host:
            trained = await find_model(session, host.ipfs, number, report)
            program = await asyncio.to_thread(open_program, host.ipfs, trained.spec)
            return program.unflatten(await asyncio.to_thread(read_trained, host.ipfs, trained, program))

    weights = session.run(fetch)
    parameters = dict(model.named_parameters())
    for name, weight in weights.items():
        if name not in parameters or parameters[name].shape != weight.shape:
            raise UnsupportedModelError(
                f"job {number} trained {name!r} of shape {list(weight.shape)}, which this module does not have",
                remedy="build the module as it was when the job was created",
            )
    with torch.no_grad():
        for name, weight in weights.items():
            parameters[name].copy_(torch.from_numpy(weight))
