"""From finished jobs and a test set to their outcomes. Everything blocks."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from hydra_node.compute.inputs import open_program
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.readers import Report
from hydra_node.errors import HydraError, UnsupportedModelError
from hydra_node.ipfs.ipld.cid import Cid
from hydra_node.ipfs.kubo.client import IpfsClient
from hydra_node.models import saving
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.recipe import ModuleRecipe
from hydra_node.roles.sponsor.jobs import trained_model
from hydra_node.roles.sponsor.jobs.evaluate import groups, statistics, wanted
from hydra_node.roles.sponsor.jobs.evaluate.groups import Members
from hydra_node.roles.sponsor.jobs.evaluate.holdout import HoldoutRows, open_holdout
from hydra_node.roles.sponsor.jobs.evaluate.predictions import KnownRecipe, Prediction, metric_of, predict
from hydra_node.roles.sponsor.jobs.evaluate.records import Holdout
from hydra_node.roles.sponsor.jobs.evaluate.results import MIN_ROWS, Metric, Outcome
from hydra_node.roles.sponsor.jobs.evaluate.word_error import WordErrors
from hydra_node.roles.sponsor.jobs.trained_model import TrainedModel
from hydra_node.system import filesystem


class _Run(NamedTuple):
    """What a job's model made of the test rows."""

    job: int | None
    metric: Metric
    rows: HoldoutRows
    predictions: list[Prediction]
    warnings: list[str]
    balanced_by: Sequence[str]
    training: sharded.DatasetReader | None

    def weights(self) -> statistics.Scores | None:
        if self.metric is not Metric.WORD_ERROR:
            return None
        return np.array([each.words if isinstance(each, WordErrors) else 0 for each in self.predictions], np.float64)

    def scores(self) -> statistics.Scores:
        if self.metric is Metric.WORD_ERROR:
            rates = [each.errors / each.words if isinstance(each, WordErrors) else None for each in self.predictions]
            return np.array(rates, np.float64)
        if not self.rows.classes:
            return np.array(self.predictions, np.float64)
        pairs = zip(self.rows.classes, self.predictions, strict=True)
        return np.array([actual == predicted for actual, predicted in pairs], np.float64)


def measure(ipfs: IpfsClient, models: Sequence[TrainedModel], holdout: Holdout, report: Report) -> list[Outcome]:
    """Return the outcome of each model on the same rows. The first is the baseline of the others.

    Raises:
        InvalidDataError: The test set does not fit a job's training data.
        InvalidRequestError: The jobs have different tasks.
        UnsupportedModelError: A job trained its sponsor's own module, or its model cannot be run.
    """
    recipes = [_recipe(ipfs, model) for model in models]
    with open_holdout(ipfs, holdout, recipes[-1].columns, report) as table:
        # Every mistake of the user is found before the first model runs.
        readings = [HoldoutRows.read(table, recipe.columns) for recipe in recipes]
        _require_one_task(models, readings)
        latest = readings[-1]
        groupings = latest.groupings(holdout.group_by)
        runs = [_run(ipfs, *each) for each in zip(models, recipes, readings, strict=True)]

    common = [row for row in range(len(latest.places)) if all(run.predictions[row] is not None for run in runs)]
    if not common:
        raise InvalidRequestError("every test row is empty or too long for the model", remedy="use another test set")
    label = next((column.name for column in with_role(latest.trained, "label")), "")
    parts = groups.divide(common, groups.by_name(label, latest.classes), groupings)
    first, *others = runs
    name = Path(str(holdout.source)).name
    return [_outcome(name, parts, first, None), *(_outcome(name, parts, run, first) for run in others)]


def _recipe(ipfs: IpfsClient, model: TrainedModel) -> KnownRecipe:
    recipe = saving.read_recipe(open_program(ipfs, model.spec))
    if isinstance(recipe, ModuleRecipe) or not recipe.columns:
        raise UnsupportedModelError(
            f"only its sponsor's own code can run the model of job {model.job_id} on a file",
            remedy="load it with Job.load_into, and evaluate it in Python",
        )
    return recipe


def _require_one_task(models: Sequence[TrainedModel], readings: Sequence[HoldoutRows]) -> None:
    tasks = {}
    for model, rows in zip(models, readings, strict=True):
        labels = [f"{name!r} ({column.kind})" for name, column in rows.columns.items() if column.role == "label"]
        if any(column.kind == "audio" for column in rows.trained):
            labels = [f"the words of {name!r}" for name, column in rows.columns.items() if column.role == "completion"]
        # A loss per token means something else with another tokenizer.
        tasks[model.job_id] = labels[0] if labels else f"the tokens of {model.spec.provenance.model}"
    if len(set(tasks.values())) > 1:
        described = ", ".join(f"job {job} predicts {task}" for job, task in tasks.items())
        raise InvalidRequestError(f"the jobs cannot be compared: {described}", remedy="evaluate them one by one")


def _run(ipfs: IpfsClient, model: TrainedModel, recipe: KnownRecipe, rows: HoldoutRows) -> _Run:
    program = open_program(ipfs, model.spec)
    # The export is what will be used, and it keeps nothing of a stranger's files that could run code.
    with filesystem.scratch_folder("hydra-", filesystem.folder_on_disk()) as folder:
        saving.save_model(program, trained_model.read_trained(ipfs, model, program), folder, is_own=model.is_own)
        predictions = predict(folder, recipe, iter(rows))
    try:
        training = sharded.open_dataset(ipfs, Cid.parse(model.spec.provenance.dataset))
        warnings = rows.warnings(rows.count_in(training))
    except HydraError as error:  # validators keep only the preprocessed samples
        training = None
        warnings = [*rows.warnings(0), f"it is unknown whether the test rows were trained on: {error.what}"]
    return _Run(
        model.job_id, metric_of(recipe), rows, predictions, warnings, model.spec.provenance.balanced_by, training
    )


def _outcome(test: str, parts: Sequence[Members], run: _Run, baseline: _Run | None) -> Outcome:
    baseline_scores = baseline.scores() if baseline else None
    overall, *slices = statistics.summarize(run.metric, parts, run.scores(), baseline_scores, run.weights())
    slices.sort(key=lambda each: (run.metric.sign * each.score.value, -each.rows, each.name))
    large = [each for each in slices if each.rows >= MIN_ROWS]
    warnings = list(run.warnings)
    skipped = len(run.predictions) - overall.rows
    if skipped:
        warnings.append(f"left out {skipped:,} test row(s) that are empty, or whose prompt is too long")

    conditions = {part.name: part.conditions for part in parts}
    balance_by = []
    if large and run.metric.sign * (overall.score.value - large[0].score.value) > 0:
        weakest = conditions[large[0].name]
        if run.training is None or not wanted.has_fair_share(weakest, run.training):
            balance_by = wanted.suggest_balance(weakest, run.balanced_by)

    confusion = None
    weak = []
    if run.rows.classes:
        used = parts[0].rows
        confusion = statistics.confusion(
            [run.rows.classes[row] for row in used], [str(run.predictions[row]) for row in used]
        )
        weak = [(conditions[each.name], each.score) for each in large if each.score.value < 1]
    # The training data is the likely reference of the next campaign, which keeps its group columns too.
    collected = [*run.rows.trained, *(run.training.columns if run.training else ())]
    unchecked = [str(each) for group, _ in weak[:1] for each in group if not wanted.is_checkable(each, collected)]
    return Outcome(
        job=run.job,
        baseline=baseline.job if baseline else None,
        test=test,
        metric=run.metric,
        overall=overall,
        slices=slices,
        worst=large[0] if large else None,
        confusion=confusion,
        balance_by=balance_by,
        wants=wanted.suggest(weak, overall.score.value, collected),
        uncheckable=unchecked,
        warnings=warnings,
    )
