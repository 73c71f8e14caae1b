"""Score models on the same rows of a test set, by class and by group. All functions block."""

from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace
from sklearn.metrics import confusion_matrix

from hydra_node.datasets import languages, sharded
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.preferences import has_pairs
from hydra_node.datasets.readers import Report
from hydra_node.errors import UnsupportedModelError
from hydra_node.evaluation import answers, groups, statistics
from hydra_node.evaluation.answer_metrics import choose_metric
from hydra_node.evaluation.answer_options import AnswerOptions
from hydra_node.evaluation.groups import SliceRows
from hydra_node.evaluation.holdout import Holdout, HoldoutRows, open_holdout
from hydra_node.evaluation.metrics import Metric, Prediction, gives_one_answer
from hydra_node.evaluation.pair_text import warn_of_length
from hydra_node.evaluation.predictions import KnownRecipe, metric_of, predict
from hydra_node.evaluation.results import MIN_ROWS, Confusion, Outcome, PairReport
from hydra_node.events import with_progress
from hydra_node.ipfs.blocks import Blocks
from hydra_node.models.exported.inferred_recipe import infer_recipe
from hydra_node.models.options import InvalidRequestError
from hydra_node.models.recipe import (
    RECIPE_FILE,
    ModuleRecipe,
    TransformersRecipe,
    decode_recipe,
    is_language_model,
    ranks_pairs,
)

MAX_CONFUSED_CLASSES = 20
OTHER_CLASSES = "(others)"
_NO_ANSWERS = AnswerOptions(metric="none")
_NAMED_METRICS = {"chrf": Metric.CHRF, "exact": Metric.EXACT_MATCH, "number": Metric.NUMBER_MATCH}


class Contender(NamedTuple):
    """A model that is to be scored on a test set, alone or in comparison with others.

    Attributes:
        name: What the results call the model, such as "job 2".
        folder: The export, or any transformers model.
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
    warnings: Sequence[str] = ()
    pairs: PairReport | None = None


def evaluate_on_test_set(
    ipfs: Blocks,
    contenders: Sequence[Contender],
    holdout: Holdout,
    report: Report,
    answering: AnswerOptions = _NO_ANSWERS,
) -> list[Outcome]:
    """Score models on the same rows of a test set, overall and by class and group. Return one result for each.

    Every model after the first is also compared with the first. Language models also write answers as `answering` says.

    Raises:
        InvalidDataError: The test set does not fit a model's training data.
        InvalidRequestError: The models have different tasks, or write no answers although `answering` asks for them.
        UnsupportedModelError: A model is a sponsor's own module, or cannot be run.
    """
    known = [read_recipe(each) for each in contenders]
    columns = next((each.columns for each in reversed(known) if each), ())
    with open_holdout(ipfs, holdout, columns, report) as table:
        # Every mistake of the user is found before the first model runs.
        columns = columns or tuple(table.infer_columns(keep_unused=False).values())
        recipes = [recipe or _borrow(each, columns) for each, recipe in zip(contenders, known, strict=True)]
        if has_pairs(columns):
            recipes = _on_same_pairs(recipes, next(filter(None, reversed(known)), recipes[-1]))
        readings = [HoldoutRows.read(table, recipe.columns, holdout.only_rows) for recipe in recipes]
        _require_one_task(contenders, recipes, readings)
        groupings = readings[-1].groupings(holdout.group_by)
        questions = [_questions(recipe, rows, answering) for recipe, rows in zip(recipes, readings, strict=True)]
        metric = _answer_metric(recipes[-1], questions[-1], answering, report)
        if ranks_pairs(recipes[-1]):
            runs = _rank_pairs(contenders, recipes[-1], readings[-1])
        else:
            runs = [_run(*each) for each in zip(contenders, recipes, readings, strict=True)]

    name = "the held-out rows" if holdout.only_rows else Path(str(holdout.source)).name
    outcomes = _compare(name, runs, groupings)
    if metric is None:
        return outcomes
    answered = []
    for run, asked in zip(runs, questions, strict=True):
        written = answers.write_answers(run.contender.folder, run.contender.name, asked, metric, answering.max_tokens)
        answered.append(
            run._replace(metric=metric, predictions=written.predictions, warnings=written.warnings, pairs=None)
        )
    if answering.answers:
        by_model = {run.contender.name: run.predictions for run in answered}
        answers.save_answers(Path(answering.answers), questions[-1], groupings, by_model)
        report(f"saved each answer in {answering.answers}")
    by_answers = _compare(name, answered, groupings)
    return [
        replace(each, answers=_without_repeats(other, each)) for each, other in zip(outcomes, by_answers, strict=True)
    ]


def _without_repeats(outcome: Outcome, earlier: Outcome) -> Outcome:
    return replace(outcome, warnings=[each for each in outcome.warnings if each not in earlier.warnings])


def _compare(test: str, runs: Sequence[_Run], groupings: Sequence[Sequence[groups.Group]]) -> list[Outcome]:
    """Return the outcome of each of the `runs` on the `test` set with this name, compared with the first."""
    latest = runs[-1].rows
    # Models may fail to score different rows, such as overlong ones, and a paired test needs the same rows for all.
    common = [row for row in range(len(latest.places)) if all(run.predictions[row].size for run in runs)]
    if not common:
        raise InvalidRequestError("every test row is empty or too long for the model", remedy="use another test set")
    label = next((column.name for column in with_role(latest.trained, "label")), "")
    parts = groups.split_into_slices(common, groups.by_name(label, latest.classes), groupings)
    first, *others = runs
    return [_outcome(test, parts, first, None), *(_outcome(test, parts, run, first) for run in others)]


def read_recipe(contender: Contender) -> KnownRecipe | None:
    """Return the recipe of an export, or None for another transformers model. Raises UnsupportedModelError."""
    folder = contender.folder
    recipe = decode_recipe(file.read_bytes()) if (file := folder / RECIPE_FILE).is_file() else infer_recipe(folder)
    if recipe is None and not (folder / "config.json").is_file():
        raise UnsupportedModelError(
            f"{folder} has neither {RECIPE_FILE} nor config.json" if folder.is_dir() else f"{folder} is not a folder",
            expected="a job's number, the folder of an export or of a transformers model, or a name such as OWNER/NAME",
            remedy="check the name",
        )
    if isinstance(recipe, ModuleRecipe) or (recipe and not recipe.columns):
        raise UnsupportedModelError(
            f"only its sponsor's own code can run the model of {contender.name} on a file",
            remedy="load it with Job.load_into, and evaluate it in Python",
        )
    return recipe


def _borrow(contender: Contender, columns: Sequence[Column]) -> KnownRecipe:
    from hydra_node.evaluation.published import describe_published  # importing transformers takes seconds

    return describe_published(contender.folder, contender.name, columns)


def _questions(recipe: KnownRecipe, rows: HoldoutRows, answering: AnswerOptions) -> list[answers.Question | None]:
    is_wanted = answering.metric != "none" and is_language_model(recipe)
    return answers.find_questions(recipe.columns, rows) if is_wanted else []


def _answer_metric(
    recipe: KnownRecipe, questions: Sequence[answers.Question | None], answering: AnswerOptions, report: Report
) -> Metric | None:
    """Return the metric by which the models' answers to the `questions` are scored, or None if they write none."""
    is_asked_for = answering not in (AnswerOptions(), _NO_ANSWERS)
    references = [each.reference for each in questions if each]
    if not references and is_asked_for:
        raise InvalidRequestError(
            "only a language model writes answers, and only for prompts with their responses",
            remedy="remove --answers, --metric and --max-tokens",
        )
    if not references or (metric_of(recipe) is not Metric.BITS_PER_BYTE and not is_asked_for):
        return None
    is_translation = bool(languages.direction(recipe.columns))
    metric = _NAMED_METRICS.get(answering.metric) or choose_metric(references, is_translation=is_translation)
    if metric is None and not is_asked_for:
        report("the responses are long and open-ended, so no answers are written; --metric chrf scores them anyway")
        return None
    return metric or Metric.CHRF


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


def _on_same_pairs(recipes: Sequence[KnownRecipe], latest: KnownRecipe) -> list[KnownRecipe]:
    """Give all language models the task and the columns of the `latest`, so that DPO can be compared with its start."""
    if not is_language_model(latest):
        return list(recipes)
    changes = {"task": latest.task, "columns": latest.columns}
    return [replace(each, **changes) if is_language_model(each) else each for each in recipes]


def _rank_pairs(contenders: Sequence[Contender], recipe: TransformersRecipe, rows: HoldoutRows) -> list[_Run]:
    """Let each model rank the pairs, with the first as the reference if all read the pairs as the same tokens."""
    from hydra_node.evaluation import pairs  # importing transformers takes seconds

    scores = [
        pairs.score_rows(each.folder, recipe, with_progress(rows, len(rows.places), f"testing {each.name}", "pairs"))
        for each in contenders
    ]
    first, *others = scores
    start = first if others and all(pairs.are_comparable(each, first) for each in others) else None
    runs = []
    for contender, own in zip(contenders, scores, strict=True):
        ranked = pairs.rank_by_gain(own, start) if start else pairs.rank_by_likelihood(own)
        run = _Run(contender, Metric.ACCURACY, rows, ranked)
        if own is not start and any(each.size for each in ranked):
            report = pairs.report_on_pairs(own, start, statistics.design_effect(rows.keys))
            run = run._replace(warnings=warn_of_length(report), pairs=report)
        runs.append(run)
    return runs


def _find_warnings(run: _Run, scored_rows: int) -> list[str]:
    contender = run.contender
    overlap = run.rows.count_in(contender.training, contender.held_out) if contender.training else 0
    warnings = run.rows.warnings(overlap)
    if not contender.training:
        warnings.append("it is unknown whether the model was trained on any of the test rows")
    if skipped := len(run.predictions) - scored_rows:
        warnings.append(f"left out {skipped:,} test row(s) that are empty, or whose prompt is too long")
    return [*warnings, *run.warnings]


def _outcome(test: str, parts: Sequence[SliceRows], run: _Run, reference: _Run | None) -> Outcome:
    contender = run.contender
    before = reference.predictions if reference else ()
    copies = statistics.design_effect(run.rows.keys)
    overall, *slices = statistics.score_slices(run.metric, parts, run.predictions, before, variance_factor=copies)
    slices.sort(key=lambda each: (run.metric.sign * each.score.value, -each.rows, each.name))
    large = [each for each in slices if each.rows >= MIN_ROWS]
    scored = [run.predictions[row] for row in parts[0].rows]
    confusion = None
    if run.metric is Metric.ACCURACY and run.rows.classes:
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
        pairs=run.pairs,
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
