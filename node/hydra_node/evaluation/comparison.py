"""Score exported models on the same rows of a test set, by class and by group. All functions block."""

from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from sklearn.metrics import confusion_matrix

from hydra_node.datasets import sharded
from hydra_node.datasets.columns import with_role
from hydra_node.datasets.readers import Report
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation import groups, statistics
from hydra_node.evaluation.groups import SliceRows
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.evaluation.metrics import Metric, Prediction, gives_one_answer
from hydra_node.evaluation.predictions import KnownRecipe, metric_of, predict
from hydra_node.evaluation.results import MIN_ROWS, Confusion, Outcome
from hydra_node.events import with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.exported.inferred_recipe import infer_recipe
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.recipe import RECIPE_FILE, ModuleRecipe, decode_recipe

MAX_CONFUSED_CLASSES = 20
OTHER_CLASSES = "(others)"


class Contender(NamedTuple):
    """An exported model that is to be scored on a test set, alone or in comparison with others.

    Attributes:
        name: What the results call the model, such as "job 2".
        folder: The export.
        job: The number of the model's job, if it is a paid one.
        training: The dataset of the model's job, in which test rows are looked for. None if it is not at hand.
        held_out: The indices of the rows of `training` from which the model has not learned.
        is_baseline: Whether the model is its job's baseline or untrained model.
    """

    name: str
    folder: Path
    job: int | None = None
    training: sharded.DatasetReader | None = None
    held_out: Collection[int] = ()
    is_baseline: bool = False


class _Run(NamedTuple):
    """What a model has made of the test rows."""

    contender: Contender
    metric: Metric
    rows: HoldoutRows
    predictions: list[Prediction]


def evaluate_on_test_set(
    ipfs: Blocks, contenders: Sequence[Contender], holdout: Holdout, report: Report
) -> list[Outcome]:
    """Score exported models on the same rows of a test set, overall and by class and group. Return one result for each.

    Every model after the first is also compared with the first.

    Raises:
        InvalidDataError: The test set does not fit a model's training data.
        InvalidRequestError: The models have different tasks.
        UnsupportedModelError: A model is a sponsor's own module, or cannot be run.
    """
    recipes = [_read_recipe(each) for each in contenders]
    with open_holdout(ipfs, holdout, recipes[-1].columns, report) as table:
        # Every mistake of the user is found before the first model runs.
        readings = [HoldoutRows.read(table, recipe.columns, holdout.only_rows) for recipe in recipes]
        _require_one_task(contenders, recipes, readings)
        latest = readings[-1]
        groupings = latest.groupings(holdout.group_by)
        runs = [_run(*each) for each in zip(contenders, recipes, readings, strict=True)]

    # Models may fail to score different rows, such as overlong ones, and a paired test needs the same rows for all.
    common = [row for row in range(len(latest.places)) if all(run.predictions[row].size for run in runs)]
    if not common:
        raise InvalidRequestError("every test row is empty or too long for the model", remedy="use another test set")
    label = next((column.name for column in with_role(latest.trained, "label")), "")
    parts = groups.split_into_slices(common, groups.by_name(label, latest.classes), groupings)
    first, *others = runs
    name = "the held-out rows" if holdout.only_rows else Path(str(holdout.source)).name
    return [_outcome(name, parts, first, None), *(_outcome(name, parts, run, first) for run in others)]


def _read_recipe(contender: Contender) -> KnownRecipe:
    file = contender.folder / RECIPE_FILE
    recipe = decode_recipe(file.read_bytes()) if file.is_file() else infer_recipe(contender.folder)
    if recipe is None:
        raise UnsupportedModelError(
            f"{contender.folder} has no {RECIPE_FILE}"
            if contender.folder.is_dir()
            else f"{contender.folder} is not a folder",
            expected="a job's number, or a folder that Hydra has exported",
            remedy="check the name",
        )
    if isinstance(recipe, ModuleRecipe) or not recipe.columns:
        raise UnsupportedModelError(
            f"only its sponsor's own code can run the model of {contender.name} on a file",
            remedy="load it with Job.load_into, and evaluate it in Python",
        )
    return recipe


def _require_one_task(
    contenders: Sequence[Contender], recipes: Sequence[KnownRecipe], readings: Sequence[HoldoutRows]
) -> None:
    tasks = []
    for recipe, rows in zip(recipes, readings, strict=True):
        targets = [name for name, column in rows.columns.items() if column.role in ("label", "completion")]
        tasks.append(f"the {metric_of(recipe)} of {', '.join(map(repr, targets)) or 'a text'}")
    if len(set(tasks)) > 1:
        described = ", ".join(f"{each.name} is judged by {task}" for each, task in zip(contenders, tasks, strict=True))
        raise InvalidRequestError(f"the models cannot be compared: {described}", remedy="evaluate them one by one")


def _run(contender: Contender, recipe: KnownRecipe, rows: HoldoutRows) -> _Run:
    classes = next((column.names for column in rows.columns.values() if column.role == "label"), ())
    tested = with_progress(rows, len(rows.places), f"testing {contender.name}")
    return _Run(contender, metric_of(recipe), rows, predict(contender.folder, recipe, tested, classes=classes))


def _find_warnings(run: _Run, scored_rows: int) -> list[str]:
    contender = run.contender
    overlap = run.rows.count_in(contender.training, contender.held_out) if contender.training else 0
    warnings = run.rows.warnings(overlap)
    if not contender.training:
        warnings.append("it is unknown whether the model was trained on any of the test rows")
    if skipped := len(run.predictions) - scored_rows:
        warnings.append(f"left out {skipped:,} test row(s) that are empty, or whose prompt is too long")
    return warnings


def _outcome(test: str, parts: Sequence[SliceRows], run: _Run, reference: _Run | None) -> Outcome:
    contender = run.contender
    before = reference.predictions if reference else ()
    copies = statistics.design_effect(run.rows.keys)
    overall, *slices = statistics.score_slices(run.metric, parts, run.predictions, before, variance_factor=copies)
    slices.sort(key=lambda each: (run.metric.sign * each.score.value, -each.rows, each.name))
    large = [each for each in slices if each.rows >= MIN_ROWS]
    scored = [run.predictions[row] for row in parts[0].rows]
    confusion = None
    if run.metric is Metric.ACCURACY:
        confusion = count_confusions([each.truth for each in scored], [each.answer for each in scored])
    return Outcome(
        job=contender.job,
        model=contender.name,
        is_baseline=contender.is_baseline,
        reference=reference.contender.name if reference else "",
        test=test,
        metric=run.metric,
        overall=overall,
        slices=slices,
        has_failed=gives_one_answer(scored),
        worst=large[0] if large else None,
        confusion=confusion,
        warnings=_find_warnings(run, overall.rows),
    )


def count_confusions(actual: Sequence[str], predicted: Sequence[str]) -> Confusion:
    """Count the rows by actual and predicted class. Of too many classes, those with the most mistakes are kept."""
    mistakes = Counter(name for pair in zip(actual, predicted, strict=True) if pair[0] != pair[1] for name in pair)
    ranked = sorted({*actual, *predicted}, key=lambda name: (-mistakes[name], name))
    classes = sorted(ranked[:MAX_CONFUSED_CLASSES])
    others = len(classes)
    numbers = {name: number for number, name in enumerate(classes)}
    numbered = [[numbers.get(name, others) for name in names] for names in (actual, predicted)]
    counts = confusion_matrix(*numbered, labels=np.arange(others + 1))
    if len(ranked) > len(classes):
        return Confusion([*classes, OTHER_CLASSES], counts.tolist())
    return Confusion(classes, counts[:others, :others].tolist())
