"""Fit scikit-learn's gradient-boosted trees to a table, within a fixed budget of computation.

The trees show which columns and thresholds matter for the encoding of the table's MLP, and how noisy the labels are.
`evaluation.baseline` also fits its boosted trees here. Start at `fit_trees`.
"""

from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple, Self

import numpy as np
from numpy.typing import NDArray

Features = NDArray[np.float32]

# The defaults and limits of scikit-learn.
FULL_ROUNDS = 100
_MAX_LEAVES = 31
_MIN_LEAF_ROWS = 20
_MAX_CATEGORIES = 255

# Work is counted and not timed, so that equal requests give equal plans. Its unit is one row of one column in one tree.
MAX_WORK = 600_000_000  # about three seconds of one core
_WORK_PER_LEAF = 20_000
_WORK_PER_HISTOGRAM = 1000

_FOLDS = 5  # of which `estimate_signal` holds out one
_MIN_SIGNAL_ROWS = 5 * _MIN_LEAF_ROWS  # with fewer, trees can hardly split


class Threshold(NamedTuple):
    """A split in a decision tree, which tests whether the feature at the index `feature` exceeds `value`."""

    feature: int
    value: float


@dataclass(frozen=True)
class TreeColumns:
    """Maps a table's features to the columns that boosted trees read.

    A network reads a categorical column as one feature per category (one-hot). Trees read it as a single column of
    category codes. Categorical columns come first, and then the numbers.

    Attributes:
        categories: For each categorical column, the indices of its features, the most frequent category first.
        numbers: The indices of all other features.
    """

    categories: Sequence[NDArray[np.intp]]
    numbers: NDArray[np.intp]

    @classmethod
    def of(cls, features: Features, one_hot: Sequence[range]) -> Self:
        """Group `features` (rows, features) into columns. Each range in `one_hot` is one categorical column."""
        categories = [span.start + np.argsort(-features[:, span].sum(axis=0), kind="stable") for span in one_hot]
        numbers = np.setdiff1d(np.arange(features.shape[1]), [index for span in one_hot for index in span])
        return cls(categories, numbers)

    def __len__(self) -> int:
        return len(self.categories) + len(self.numbers)

    def read(self, features: Features) -> NDArray[np.float64]:
        """Convert `features` (rows, features) to the input of the trees (rows, columns).

        Categories get codes from 1, in order of frequency. A missing category gets 0, as do the rarest categories of a
        column that has more than scikit-learn allows.
        """
        frequent = [indices[: _MAX_CATEGORIES - 1] for indices in self.categories]
        codes = [features[:, indices] @ np.arange(1, len(indices) + 1) for indices in frequent]
        # scikit-learn moves categories to the front. In any other order, its trees would number the columns otherwise.
        return np.column_stack([*codes, features[:, self.numbers]]).astype(np.float64)

    def spread(self, values: NDArray[np.float64]) -> NDArray[np.float64]:
        """Expand `values` (columns,) to an array (features,), in which each feature has the value of its column."""
        by_feature = np.empty(sum(map(len, self.categories)) + len(self.numbers))
        for indices, value in zip([*self.categories, *self.numbers], values, strict=True):
            by_feature[indices] = value
        return by_feature


@dataclass(frozen=True)
class BoostedTrees:
    """Gradient-boosted trees that `fit_trees` has fitted to a table.

    Attributes:
        estimator: The fitted `HistGradientBoostingClassifier` or `HistGradientBoostingRegressor`.
        columns: Converts the table's features to the estimator's input.
    """

    estimator: Any
    columns: TreeColumns

    def estimate_signal(self, features: Features, labels: NDArray[Any]) -> float:
        """Estimate how learnable a table's labels are, from about 0 for pure noise up to 1, to choose a learning rate.

        A copy of the estimator is fitted to `features` and `labels` without a fifth of the rows. The result is the
        share of the boosting rounds until that fifth's loss was lowest, or the share of that loss which they removed,
        whichever is larger. It is 1 if there are too few rows to tell.
        """
        from sklearn.base import clone
        from threadpoolctl import threadpool_limits

        if labels.dtype.kind != "f":  # scikit-learn holds out a part of every class
            is_frequent = np.bincount(labels)[labels] >= _FOLDS
            features, labels = features[is_frequent], labels[is_frequent]
        if len(labels) < _MIN_SIGNAL_ROWS or len(np.unique(labels)) < 2:
            return 1.0
        stopping = clone(self.estimator).set_params(early_stopping=True, validation_fraction=1 / _FOLDS, tol=0)
        with threadpool_limits(1):
            losses = -stopping.fit(self.columns.read(features), labels).validation_score_
        useful_rounds = losses.argmin() / stopping.max_iter
        removed_loss = 1 - losses.min() / (losses[0] or 1.0)
        return float(max(useful_rounds, removed_loss))

    def importances(self) -> tuple[NDArray[np.float64], dict[Threshold, float]]:
        """Return how much each feature and each threshold matters to the trees, as a share of the gain of all splits.

        Returns:
            An array (features,) in which each feature has the share of its whole column, and the share of each
            threshold at which the trees split a numeric feature.
        """
        # scikit-learn has no public view of these trees. skl2onnx and SHAP read the same attribute.
        nodes = np.concatenate([tree.nodes for trees in self.estimator._predictors for tree in trees])
        splits = nodes[nodes["is_leaf"] == 0]
        shares = splits["gain"] / splits["gain"].sum()
        by_column = np.zeros(len(self.columns))
        by_threshold = defaultdict[Threshold, float](float)
        for column, value, share in zip(splits["feature_idx"], splits["num_threshold"], shares, strict=True):
            by_column[column] += share
            number = column - len(self.columns.categories)
            if number >= 0:
                by_threshold[Threshold(int(self.columns.numbers[number]), float(value))] += share
        return self.columns.spread(by_column), by_threshold


def fit_trees(
    features: Features,
    labels: NDArray[Any],
    columns: TreeColumns,
    *,
    max_work: int = MAX_WORK,
    max_leaves: int = _MAX_LEAVES,
) -> BoostedTrees | None:
    """Fit gradient-boosted trees to a table, with as many rounds as `max_work` allows, up to `FULL_ROUNDS`.

    Args:
        features: The training rows, of shape (rows, features).
        labels: Their classes as integers, or their numbers as floats.
        columns: Says which features are categorical.
        max_work: The budget of computation, whose unit is one row of one column in one tree.
        max_leaves: The largest number of leaves in a tree. More than scikit-learn's default are never used.

    Returns:
        The trees. None if all labels are equal, or if the table has so many columns and classes that one round exceeds
        the budget.
    """
    # Evaluating an exported model should not wait for these imports.
    from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
    from threadpoolctl import threadpool_limits

    is_regression = labels.dtype.kind == "f"
    distinct_labels = len(np.unique(labels))
    trees_per_round = 1 if is_regression or distinct_labels == 2 else distinct_labels
    max_leaves = min(max_leaves, _MAX_LEAVES)
    leaves = min(max_leaves, 1 + len(labels) // _MIN_LEAF_ROWS)
    work_per_tree = len(labels) * len(columns) + leaves * (_WORK_PER_LEAF + _WORK_PER_HISTOGRAM * len(columns))
    rounds = min(FULL_ROUNDS, max_work // (trees_per_round * work_per_tree))
    if distinct_labels < 2 or not rounds:
        return None

    estimator_type = HistGradientBoostingRegressor if is_regression else HistGradientBoostingClassifier
    estimator = estimator_type(
        max_iter=rounds,
        max_leaf_nodes=max_leaves,
        categorical_features=np.arange(len(columns)) < len(columns.categories),
        early_stopping=False,
        random_state=0,
    )
    with threadpool_limits(1):  # or the rounding of sums would depend on the number of cores
        estimator.fit(columns.read(features), labels)
    return BoostedTrees(estimator, columns)
