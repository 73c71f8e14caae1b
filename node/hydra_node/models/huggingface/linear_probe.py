"""Fit linear layers on the features of a frozen model with scikit-learn, which is known as linear probing."""

import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray
from scipy.special import log_softmax
from sklearn.exceptions import ConvergenceWarning
from sklearn.linear_model import LogisticRegression, Ridge, RidgeCV

from hydra_node.compute.data.sampler import Indices

Floats = NDArray[np.floating]

INVERSE_PENALTIES = (1, 10, 100, 1000)  # 1 / scikit-learn's alpha, for features whose variances add up to 1
_RIDGE_PENALTY = 10.0  # Ridge's alpha where the inverse penalty is 1
FOLDS = 5
ENOUGH_TUNING_SAMPLES = 400  # after which the remaining folds are skipped
TEMPERATURE = 3.0
"""The divisor of a fitted output layer's logits before fine-tuning, which changes no prediction.

A layer that is already sure of its training samples sends almost no gradient into the model, whose features then stay
as they are (Tomihari and Sato 2024, arXiv 2405.16747).
"""
FEATURE_NOISE = 0.03
"""The relative error in its input features that a fitted output layer must tolerate. It sets the least L2 penalty.

The features change slightly after the fit, because trainers round them and the first steps update the model.
"""


class LinearLayer(NamedTuple):
    """A linear classifier in NumPy, with a `weight` of shape (classes, features) and a `bias` of shape (classes,)."""

    weight: Floats
    bias: Floats

    def logits(self, features: Floats) -> Floats:
        """Map features (N, features) to scores (N, classes)."""
        return features @ self.weight.T + self.bias


class LinearProbe(NamedTuple):
    """A logistic or ridge regression that was fitted on a frozen model's features.

    Attributes:
        layer: The fitted weights.
        loss: The cross-validated cross-entropy in nats, or for numbers the mean squared error.
        inverse_penalty: The inverse of the regularization that gave the lowest such loss.
    """

    layer: LinearLayer
    loss: float
    inverse_penalty: float


def fit_probe(features: Floats, labels: NDArray[Any], classes: int) -> LinearProbe:
    """Fit a linear layer on a frozen model's features, and choose its L2 penalty by cross-validation.

    Args:
        features: Shape (N, features), where N is at least FOLDS.
        labels: The class of each sample, of shape (N,). Not every class needs to occur.
        classes: The number of classes, or 1 if the labels are numbers to predict.
    """
    shuffled = np.random.default_rng(0).permutation(len(labels))
    folds = np.array_split(shuffled, FOLDS)
    folds = folds[: 1 + ENOUGH_TUNING_SAMPLES // len(folds[0])]

    def held_out_loss(fold: Indices, inverse_penalty: float) -> float:
        rest = np.setdiff1d(shuffled, fold)
        layer = fit_layer(features[rest], labels[rest], classes, inverse_penalty)
        if classes == 1:
            return float(np.square(layer.logits(features[fold])[:, 0] - labels[fold]).mean())
        losses = -log_softmax(layer.logits(features[fold]), axis=1)[np.arange(len(fold)), labels[fold]]
        return float(losses.mean())

    def mean_loss(inverse_penalty: float) -> float:
        return float(np.mean([held_out_loss(fold, inverse_penalty) for fold in folds]))

    # All threads share the filters of warnings, so one fit that ends would undo the filter of the others.
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning), ThreadPoolExecutor() as threads:
        losses = dict(zip(INVERSE_PENALTIES, threads.map(mean_loss, INVERSE_PENALTIES), strict=True))
    best = min(losses, key=losses.__getitem__)
    return LinearProbe(fit_layer(features, labels, classes, best), losses[best], best)


def distill(features: Floats, logits: Floats, *, has_bias: bool) -> LinearLayer:
    """Fit a linear layer that maps `features` (N, features) to another classifier's `logits` (N, classes).

    The fit is a ridge regression. Logits say much more about each sample than its label does (Ba and Caruana 2014,
    arXiv 1312.6184), so this needs fewer samples than a logistic regression on the same features.
    """
    features = features.astype(np.float64)
    # A penalty has the effect of noise in the inputs. Some models give nearly the same features for all samples, and
    # without this minimum the layer would amplify their tiny differences.
    least_penalty = len(features) * FEATURE_NOISE**2 * np.square(features).mean()
    ridge = RidgeCV(least_penalty * np.logspace(0, 3, 7), fit_intercept=has_bias).fit(features, logits)
    return LinearLayer(np.atleast_2d(ridge.coef_), np.zeros(logits.shape[1]) + ridge.intercept_)


def fit_layer(features: Floats, labels: NDArray[Any], classes: int, inverse_penalty: float) -> LinearLayer:
    """Fit a layer like `fit_logistic`. With `classes` 1, the labels are numbers, and the fit is a ridge regression."""
    if classes > 1:
        return fit_logistic(features, labels, classes, inverse_penalty)
    variance = float(features.var(axis=0).sum()) or 1.0
    ridge = Ridge(_RIDGE_PENALTY * variance / inverse_penalty).fit(features.astype(np.float64), labels)
    return LinearLayer(ridge.coef_[np.newaxis], np.array([ridge.intercept_]))


def fit_logistic(features: Floats, labels: Indices, classes: int, inverse_penalty: float) -> LinearLayer:
    """Fit a logistic regression from `features` (N, features) to the class indices `labels` (N,).

    The result has one output for each of `classes`, even for those that `labels` lacks. `inverse_penalty` is
    1 / scikit-learn's `alpha`, for features that are scaled to a total variance of 1.
    """
    center = features.mean(axis=0)
    scale = np.sqrt(features.var(axis=0).sum()) or 1.0
    # One faint, average sample of every class gives a finite, low score to the classes that do not occur.
    inputs = np.concatenate([(features - center) / scale, np.zeros((classes, len(center)), features.dtype)])
    targets = np.concatenate([labels, np.arange(classes)])
    sample_weights = np.concatenate([np.ones(len(labels)), np.full(classes, 1 / classes)])
    with warnings.catch_warnings(action="ignore", category=ConvergenceWarning):  # the limit bounds the time
        fitted = LogisticRegression(alpha=1 / inverse_penalty, max_iter=100).fit(inputs, targets, sample_weights)
    weight = fitted.coef_ / scale
    bias = fitted.intercept_ - weight @ center
    if classes == 2:  # scikit-learn gives only the difference between the two scores
        return LinearLayer(np.concatenate([-weight, weight]) / 2, np.concatenate([-bias, bias]) / 2)
    return LinearLayer(weight, bias)
