"""Score the models of jobs, folders or published names on a test set. The test set stays on this machine."""

import asyncio
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hydra_node.campaigns import data_sources
from hydra_node.chain.contracts.lifecycle import opening_event
from hydra_node.datasets.audio.pseudonyms import Pseudonyms
from hydra_node.datasets.readers import ReadOptions, Report
from hydra_node.errors import InvalidOptionError
from hydra_node.evaluation import outcome_text, speakers
from hydra_node.evaluation.answer_options import AnswerOptions
from hydra_node.evaluation.holdout import Holdout
from hydra_node.evaluation.results import Outcome
from hydra_node.events import Busy, Evaluated, Listener, Note
from hydra_node.ipfs.blocks import Blocks
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.jobs import records
from hydra_node.jobs.export import check_destination
from hydra_node.jobs.kept_models import KeptModel, model_folder
from hydra_node.jobs.named_models import ModelName, check_jobs, open_models
from hydra_node.models.exported.script import SCRIPT_FILE
from hydra_node.models.recipe import is_language_model, ranks_pairs
from hydra_node.session.node import WalletNode
from hydra_node.session.session import Session
from hydra_node.storage.erasure import is_complete
from hydra_node.system import extras

if TYPE_CHECKING:
    from hydra_node.evaluation.comparison import Contender
    from hydra_node.jobs.candidates import ExportCandidates


def evaluate_models(
    session: Session,
    models: Sequence[ModelName],
    test: data_sources.Source | None,
    group_by: Sequence[str],
    options: ReadOptions,
    *,
    answering: AnswerOptions,
    base: Path | None = None,
) -> list[Outcome]:
    """Run models on the same test rows, report their scores by class and group, and return their outcomes.

    Without `test`, the rows are those that the last job has held out. `base` is the folder from which a single exported
    language model was trained, if that is known. `Client.evaluate` describes the other arguments.
    """
    if not models or len(set(models)) < len(models):
        listed = ", ".join(map(str, models)) or "nothing"
        raise InvalidOptionError(f"cannot evaluate {listed}", expected="one or more different models")
    if answering.answers:
        check_destination(Path(answering.answers))
    kept = check_jobs(session, models)
    columns = (group_by,) if isinstance(group_by, str) else tuple(group_by)
    if test is None:
        dataset, rows = _held_out_rows(session, models, kept)
        holdout = Holdout(dataset, columns, options, frozenset(rows))
    else:
        holdout = Holdout(data_sources.resolve(session, test), columns, options)
    extras.require(extras.Extra.SPONSOR)

    async def run(report: Listener) -> list[Outcome]:
        # A baseline is fitted on the held-out rows too, so only trained models can be compared on those.
        opened = open_models(session, models, kept, report, [holdout.source], wants_trained=bool(holdout.only_rows))
        async with opened as (ipfs, sources):
            return await _evaluate(session, ipfs, sources, holdout, report, answering=answering, base=base)

    return session.run(run)


def _held_out_rows(
    session: Session, models: Sequence[ModelName], kept: Mapping[int, KeptModel]
) -> tuple[str, Sequence[int]]:
    """Return the CID of the last job's dataset, and the indices of the rows that the job has not trained on."""
    last = next((each for each in reversed(models) if isinstance(each, int)), models[-1])
    has_seen_them = any(each.is_baseline for each in kept.values())  # a baseline is fitted on all rows
    has_export = any(isinstance(each, Path) and (each / SCRIPT_FILE).exists() for each in models)  # which may have too
    if isinstance(last, int) and not (has_seen_them or has_export):
        spec_hash = (
            kept[last].spec_hash if last in kept else opening_event(session.reader.history, last).terms.spec_hash
        )
        validation = records.load_own_job(session.config.home, spec_hash)
        if validation and validation.dataset and validation.rows:
            is_at_hand = is_complete(WalletNode(session).block_store(), Cid.parse(validation.dataset))
            if session.host_key and not is_at_hand:
                raise InvalidOptionError(
                    f"some of the data of job {last} was withdrawn or lost", remedy="pass --test FILE"
                )
            return validation.dataset, validation.rows
    name = f"job {last}" if isinstance(last, int) else last
    raise InvalidOptionError(f"this machine knows of no test set for {name}", remedy="pass --test FILE")


async def _evaluate(
    session: Session,
    ipfs: Blocks,
    models: Sequence[ExportCandidates | KeptModel | Path | str],
    holdout: Holdout,
    report: Listener,
    *,
    answering: AnswerOptions,
    base: Path | None,
) -> list[Outcome]:
    """Return the outcome of each of the `models`. A single one is compared with its baseline or its base model."""
    busy = Busy("waiting for the results on the test set")
    report(busy)
    from hydra_node.evaluation.comparison import evaluate_on_test_set  # imports torch

    @cache
    def note(text: str) -> None:
        report(Note(text))
        report(busy)

    def run() -> list[Outcome]:
        setting = {"is_alone": len(models) == 1, "is_test_set": not holdout.only_rows}
        home = session.config.home
        contenders = [each for model in models for each in _contenders(home, model, note, **setting)]
        if len(contenders) == 1 and isinstance(models[0], Path | KeptModel):
            contenders[:0] = _base_model_of(contenders[0], base, note)
        reveal = Pseudonyms(home).reveal
        outcomes = evaluate_on_test_set(ipfs, contenders, holdout, note, answering)
        return [speakers.rename_in_outcome(each, reveal) for each in outcomes]

    all_outcomes = await asyncio.to_thread(run)
    for index, outcome in enumerate(all_outcomes):
        # The tables of any further models already hold the first one's figures.
        is_reference = index == 0 and len(all_outcomes) > 1
        text = outcome_text.headline(outcome) if is_reference else outcome_text.format_for_terminal(outcome)
        report(Evaluated(text, msgspec.to_builtins(outcome), job=outcome.job))
    outcomes = all_outcomes[-len(models) :]
    for model, outcome in zip(models, outcomes, strict=True):
        if not isinstance(model, Path | str) and not holdout.only_rows:
            checkpoint = model.checkpoint if isinstance(model, KeptModel) else str(model.trained.checkpoint)
            records.save_outcome(session.config.home, checkpoint, outcome)
    return outcomes


def _contenders(
    home: Path, model: ExportCandidates | KeptModel | Path | str, note: Report, *, is_alone: bool, is_test_set: bool
) -> list[Contender]:
    """Build or download a model. Blocking.

    A job that `is_alone` also gives the model that it does not export. On its own held-out rows, only DPO does, since a
    baseline has learned those.
    """
    from hydra_node.evaluation.comparison import Contender

    if isinstance(model, Path):
        return [Contender(str(model), model)]
    if isinstance(model, str):
        from hydra_node.models.huggingface import base_model

        return [Contender(model, base_model.locate(model, note)[0])]
    if isinstance(model, KeptModel):
        folder = model_folder(home, model.number)
        return [Contender(f"job {model.number}", folder, model.number, is_baseline=model.is_baseline)]
    return model.contenders(with_alternative=is_alone and (is_test_set or ranks_pairs(model.recipe)))


def _base_model_of(export: Contender, known: Path | None, note: Report) -> list[Contender]:
    """Return the model from which an exported language model was trained, if this machine has it. Blocking."""
    from hydra_node.evaluation.comparison import Contender, read_recipe

    if export.is_baseline or not is_language_model(read_recipe(export)):
        return []
    from hydra_node.evaluation.published import find_base_model

    name, folder = find_base_model(export.folder)
    if name and not folder:  # it may have many gigabytes
        note(f"to compare the model with its base, which is then downloaded, name both: {name} {export.folder}")
    folder = folder or known
    return [Contender("the base model", folder)] if folder else []
