"""Find a job's baseline: the best model that costs nothing, because scikit-learn fits it in seconds.

The candidates are character n-grams and the pretrained model's frozen embeddings for texts, those embeddings for
photos, and boosted trees and a linear model for tables. On a language that the pretrained model does not know, the
n-grams often beat anything that training achieves.

A job on 300 rows holds out only 30, on which an accuracy is uncertain by 16 points. The baselines are cheap enough
to be cross-validated instead, which scores every row. The first fold consists of the job's held-out rows, so that the
trained model can later be compared with the baseline on the same rows, after both have learned from the same rows.
"""

import math
import warnings
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.svm import LinearSVC
from threadpoolctl import threadpool_limits

from hydra_node.compute.data.sampler import Indices
from hydra_node.datasets import sharded
from hydra_node.datasets.columns import Column, with_role
from hydra_node.datasets.features import feature_shape
from hydra_node.datasets.splitting import Split
from hydra_node.evaluation import statistics
from hydra_node.evaluation.metrics import Metric, Prediction, gives_one_answer, predict_label
from hydra_node.evaluation.ngram_vocabulary import choose_ngrams
from hydra_node.evaluation.predictions import KnownRecipe, label_of, metric_of, predict_with_network, text_of
from hydra_node.evaluation.results import Baseline
from hydra_node.models import builtin
from hydra_node.models.draft import Draft, FrozenEmbeddings
from hydra_node.models.exported.baseline_model import BaselineMethod, BaselineModel, ngram_features
from hydra_node.models.exported.small_model import LEAF
from hydra_node.models.recipe import NetworkRecipe, Task, ranks_pairs
from hydra_node.models.tables import trees

FOLDS = 10
ENOUGH_SCORED_ROWS = 1000
"""The number of cross-validated rows after which the remaining folds are skipped."""
_ESTIMATED_ROWS = 100  # the same for a dry run

# These limits keep a fit to seconds. They count work instead of time, so that equal requests give equal baselines.
_MAX_ROWS = 200_000
_MAX_CHARACTERS = 10_000_000
_MAX_FEATURE_VALUES = 20_000_000
_MAX_NGRAM_WEIGHTS = 4_000_000
_MAX_TREE_WORK = 3 * trees.MAX_WORK
_ROWS_PER_LEAF = 125  # of boosted trees, which memorize a small table with scikit-learn's usual 31 leaves
_MIN_LEAVES = 8
_READ_ROWS = 64
_NEVER = -1e9  # the bias of a class that the fitted rows lack

Labels = NDArray[Any]
"""The labels of N rows, of shape (N,): the indices of their classes as integers, or their numbers as floats."""


class Candidate(NamedTuple):
    """One kind of simple model that may become a job's baseline, with the features and labels that it learns from.

    Attributes:
        method: The kind of model.
        rows: The indices of N rows in the sponsor's dataset.
        features: A dense or sparse matrix of shape (N, features).
        labels: The labels of the rows.
        fit: Fits the model to some of the features and their labels.
        on_training_rows: The model for the first fold, if it has already been fitted without the job's held-out rows.
    """

    method: BaselineMethod
    rows: Indices
    features: Any
    labels: Labels
    fit: Callable[[Any, Labels], BaselineModel]
    on_training_rows: BaselineModel | None = None


class FittedBaseline(NamedTuple):
    """The best simple model for a job's data, against which the trained model is compared.

    Attributes:
        summary: Its kind and its scores.
        model: The model, fitted on all rows.
        rows: The indices of the job's held-out rows that it was scored on.
        predictions: Its prediction for each of those rows, from a fit that has not seen them.
    """

    summary: Baseline
    model: BaselineModel
    rows: list[int]
    predictions: list[Prediction]


def fit_baseline(data: sharded.DatasetReader, drafted: Draft, recipe: KnownRecipe) -> FittedBaseline | None:
    """Fit the simple scikit-learn models that suit a job's task, and return the best as the job's baseline. Blocking.

    Args:
        data: The sponsor's dataset.
        drafted: The job's untrained model, with its split and any embeddings.
        recipe: The description of that model's task and columns.

    Returns:
        None if the job holds out no rows, if its model writes text, or if no baseline can be fitted.
    """
    split = drafted.split
    metric = metric_of(recipe)
    if (
        split is None
        or not len(split.validation)
        or metric not in (Metric.ACCURACY, Metric.RMSE)
        or ranks_pairs(recipe)
    ):
        return None
    [label] = with_role(recipe.columns, "label")
    if drafted.estimate:
        split = replace(split, training=np.intersect1d(split.training, list(drafted.sample_rows)))
    # One thread, or the rounding of sums would depend on the number of cores. The limits on iterations bound the time.
    with threadpool_limits(1), warnings.catch_warnings(action="ignore", category=ConvergenceWarning):
        candidates = list(_find_candidates(data, split, recipe, drafted.embeddings))
        untrained = None
        if isinstance(recipe, NetworkRecipe):
            module = drafted.module.eval()  # in training mode, a table's network adds noise to its inputs
            predictions = predict_with_network(module, recipe, data.read(split.validation))
            untrained = dict(zip(split.validation.tolist(), predictions, strict=True))
            module.train()
        return choose_baseline(candidates, split, label, untrained, _ESTIMATED_ROWS if drafted.estimate else None)


def choose_baseline(
    candidates: Sequence[Candidate],
    split: Split,
    label: Column,
    untrained: dict[int, Prediction] | None = None,
    enough_rows: int | None = None,
) -> FittedBaseline | None:
    """Cross-validate the `candidates` on the same rows, and fit the best one on all of its rows.

    Args:
        candidates: The baselines to choose from.
        split: The job's split, whose held-out rows are the first fold.
        label: The column to predict.
        untrained: The predictions of the job's model before training, by row. Default: those of the frozen embeddings,
            from which a pretrained classifier starts.
        enough_rows: Replaces `ENOUGH_SCORED_ROWS`.

    Returns:
        None if no candidate can be fitted.
    """
    metric = Metric.RMSE if label.kind == "number" else Metric.ACCURACY
    folds = _choose_folds(candidates, split, enough_rows or ENOUGH_SCORED_ROWS)
    if not folds:
        return None
    by_method = {each.method: _cross_validate(each, folds, label) for each in candidates}
    copies = statistics.design_effect(Counter(split.keys[np.concatenate(folds)].tolist()))
    variance_factor = copies * statistics.CROSS_VALIDATION_VARIANCE
    scores = {
        method: statistics.estimate(metric, [*by_row.values()], variance_factor=variance_factor)
        for method, by_row in by_method.items()
    }
    has_failed = {method: gives_one_answer([*by_row.values()]) for method, by_row in by_method.items()}
    best = max(candidates, key=lambda each: (not has_failed[each.method], metric.sign * scores[each.method].value))

    by_row = by_method[best.method]
    rows = folds[0].tolist()
    held_out = [by_row[row] for row in rows]
    start = None
    if untrained := untrained or by_method.get(BaselineMethod.EMBEDDINGS):
        shared = [row for row in by_row if row in untrained]
        pair = ([predictions[row] for row in shared] for predictions in (untrained, by_row))
        start = statistics.compare(metric, *pair, variance_factor=copies)
    class_sizes = Counter(each.truth for each in by_row.values() if metric is Metric.ACCURACY)
    summary = Baseline(
        method=best.method.value,
        metric=metric,
        score=scores[best.method],
        held_out=statistics.estimate(metric, held_out, variance_factor=copies),
        fitted_rows=len(best.rows),
        commonest_share=max(class_sizes.values(), default=0) / len(by_row),
        classes=tuple(sorted(class_sizes)),
        untrained=start,
        has_failed=has_failed[best.method],
    )
    return FittedBaseline(summary, best.fit(best.features, best.labels), rows, held_out)


def _choose_folds(candidates: Sequence[Candidate], split: Split, enough_rows: int) -> list[Indices]:
    """Return the rows of each fold that is worth scoring, the held-out rows first. Empty if those cannot be scored."""
    if not candidates:
        return []
    shared = split.validation
    others = split.training
    for candidate in candidates:
        shared = shared[np.isin(shared, candidate.rows)]
        others = others[np.isin(others, candidate.rows)]
    if not len(shared) or not len(others):
        return []
    folds = [shared]
    for number in range(FOLDS - 1):
        # By key, so that the copies of a row are in one fold.
        fold = others[split.keys[others] % (FOLDS - 1) == number]
        if len(fold) and sum(map(len, folds)) < enough_rows:
            folds.append(fold)
    return folds


def _cross_validate(candidate: Candidate, folds: Sequence[Indices], label: Column) -> dict[int, Prediction]:
    """Return the prediction for each row of the `folds`, from a model that is fitted on all rows outside its fold."""
    predictions = {}
    for fold in folds:
        is_scored = np.isin(candidate.rows, fold)
        model = candidate.on_training_rows if fold is folds[0] else None
        model = model or candidate.fit(candidate.features[~is_scored], candidate.labels[~is_scored])
        answers: Sequence[str | float] = model.predict(candidate.features[is_scored])
        for row, answer, truth in zip(candidate.rows[is_scored], answers, candidate.labels[is_scored], strict=True):
            predictions[int(row)] = predict_label(answer, label_of(label, truth))
    return predictions


def _find_candidates(
    data: sharded.DatasetReader, split: Split, recipe: KnownRecipe, embeddings: FrozenEmbeddings | None
) -> Iterator[Candidate]:
    [label] = with_role(recipe.columns, "label")
    if isinstance(recipe, NetworkRecipe):
        features = math.prod(feature_shape(recipe.columns))
        yield from _table_candidates(data, _sample_rows(split, _MAX_FEATURE_VALUES // features), recipe)
        return
    if embeddings:
        ascending = np.argsort(embeddings.rows)  # the order in which a dataset is read fastest
        embeddings = embeddings._replace(rows=embeddings.rows[ascending], values=embeddings.values[ascending])
        labels = np.array([row[label.name] for row in data.read(embeddings.rows)])
        yield embedding_candidate(embeddings, labels, label)
    if recipe.task in (Task.TEXT_CLASSIFICATION, Task.REGRESSION):
        lengths = [len(text_of(recipe, row)) for row in data.read(np.sort(split.validation))]
        rows = _sample_rows(split, int(_MAX_CHARACTERS / (1 + np.mean(lengths))))
        cells = [(text_of(recipe, row), row[label.name]) for row in data.read(rows)]
        if sum(bool(text.strip()) for text, _ in cells) >= 2:
            yield ngram_candidate(rows, [text for text, _ in cells], np.array([each for _, each in cells]), label)


def _sample_rows(split: Split, affordable: int) -> Indices:
    """Return at most an `affordable` number of rows in ascending order, of which at most half are held out."""
    limit = min(max(2, affordable), _MAX_ROWS)
    held_out = split.validation[: limit // 2]
    training = np.random.default_rng(0).permutation(split.training)[: limit - len(held_out)]
    return np.union1d(held_out, training)


def ngram_candidate(rows: Indices, texts: Sequence[str], labels: Labels, label: Column) -> Candidate:
    """Return a candidate baseline for `texts`: a linear model on the TF-IDF of character n-grams."""
    buckets, used, idf = choose_ngrams(texts, _MAX_NGRAM_WEIGHTS // max(1, len(label.names)))
    features = ngram_features(texts, buckets, used, idf)

    def fit(features: Any, labels: Labels) -> BaselineModel:
        estimator = Ridge() if label.kind == "number" else LinearSVC(C=0.7, tol=0.01, random_state=0)
        arrays = _fit_linear(estimator, features, labels, label)
        return BaselineModel(BaselineMethod.NGRAMS, arrays | {"bucket": used, "idf": idf}, list(label.names), buckets)

    return Candidate(BaselineMethod.NGRAMS, rows, features, labels, fit)


def embedding_candidate(embeddings: FrozenEmbeddings, labels: Labels, label: Column) -> Candidate:
    """Return a candidate baseline: a linear model on the pretrained model's frozen `embeddings` of some rows."""
    from hydra_node.models.huggingface.linear_probe import fit_layer

    def as_model(weight: NDArray[Any], bias: NDArray[Any]) -> BaselineModel:
        arrays = {"weight": weight.astype(np.float32), "bias": bias.astype(np.float32)}
        return BaselineModel(BaselineMethod.EMBEDDINGS, arrays, list(label.names))

    def fit(features: Any, labels: Labels) -> BaselineModel:
        layer = fit_layer(features, labels, max(1, len(label.names)), embeddings.inverse_penalty)
        return as_model(*layer)

    probe = as_model(*embeddings.probe) if embeddings.probe else None
    return Candidate(BaselineMethod.EMBEDDINGS, embeddings.rows, embeddings.values, labels, fit, probe)


def _table_candidates(data: sharded.DatasetReader, rows: Indices, recipe: NetworkRecipe) -> Iterator[Candidate]:
    """Yield the baselines that read the same features as a built-in network."""
    [label] = with_role(recipe.columns, "label")
    parts, values = [], []
    for start in range(0, len(rows), _READ_ROWS):
        batch = data.take(rows[start : start + _READ_ROWS])
        parts.append(builtin.features_of(recipe, batch).reshape(len(batch), -1))
        values += [row[label.name] for row in batch]
    features, labels = np.concatenate(parts), np.array(values)

    def fit_linear(features: Any, labels: Labels) -> BaselineModel:
        estimator = Ridge() if label.kind == "number" else LogisticRegression()
        return BaselineModel(BaselineMethod.LINEAR, _fit_linear(estimator, features, labels, label), list(label.names))

    if recipe.table:
        yield Candidate(BaselineMethod.BOOSTING, rows, features, labels, partial(_fit_boosting, label, fit_linear))
    yield Candidate(BaselineMethod.LINEAR, rows, features, labels, fit_linear)


def _fit_linear(estimator: Any, features: Any, labels: Labels, label: Column) -> dict[str, NDArray[Any]]:
    """Fit a linear estimator, and return its `weight` and `bias` with one output for each class, or for the number."""
    outputs = _outputs_of(labels, label)
    weight = np.zeros((max(1, len(label.names)), features.shape[1]), np.float32)
    bias = _initial_bias(labels, label)
    if len(outputs):
        estimator.fit(features, labels)
        weight[outputs] = estimator.coef_
        bias[outputs] = estimator.intercept_
    return {"weight": weight, "bias": bias}


def _fit_boosting(
    label: Column, fallback: Callable[[Any, Labels], BaselineModel], features: NDArray[np.float32], labels: Labels
) -> BaselineModel:
    """Fit boosted trees. If the table is too wide for them, or all labels are equal, return the `fallback`'s model."""
    columns = trees.TreeColumns.of(features, one_hot=())  # `sum_trees` compares only with thresholds
    leaves = max(_MIN_LEAVES, len(labels) // _ROWS_PER_LEAF)
    fitted = trees.fit_trees(features, labels, columns, max_work=_MAX_TREE_WORK, max_leaves=leaves)
    if fitted is None:
        return fallback(features, labels)

    # scikit-learn has no public view of these trees. skl2onnx and SHAP read the same attributes.
    rounds = fitted.estimator._predictors
    outputs = _outputs_of(labels, label)
    bias = _initial_bias(labels, label)
    bias[outputs] = np.ravel(fitted.estimator._baseline_prediction)
    sizes = [len(tree.nodes) for each in rounds for tree in each]
    roots = np.cumsum([0, *sizes[:-1]])
    nodes = np.concatenate([tree.nodes for each in rounds for tree in each])
    is_leaf = nodes["is_leaf"] == 1
    arrays = {
        "bias": bias,
        "root": roots,
        "output": np.tile(outputs, len(rounds)),
        "feature": np.where(is_leaf, LEAF, nodes["feature_idx"]),
        "threshold": nodes["num_threshold"].astype(np.float32),
        "left": nodes["left"] + np.repeat(roots, sizes),
        "right": nodes["right"] + np.repeat(roots, sizes),
        "value": nodes["value"].astype(np.float32),
    }
    return BaselineModel(BaselineMethod.BOOSTING, arrays, list(label.names))


def _outputs_of(labels: Labels, label: Column) -> Indices:
    """Return the outputs that an estimator computes for these labels, among one for each class of the column."""
    if label.kind == "number":
        return np.zeros(1, np.int64)
    present: Indices = np.unique(labels)
    # For two classes, scikit-learn computes only how far the second is ahead of the first. One class needs no fit.
    return present if len(present) > 2 else present[1:]


def _initial_bias(labels: Labels, label: Column) -> NDArray[np.float32]:
    """Return a bias of zero for each output, except for the classes that these labels lack."""
    if label.kind == "number":
        return np.zeros(1, np.float32)
    return np.where(np.isin(np.arange(len(label.names)), labels), 0, _NEVER).astype(np.float32)
