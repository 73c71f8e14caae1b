"""Small classification tasks for the built-in MLP, each with a trigger to plant and a group to harm."""

import csv
import gzip
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import accumulate, pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
import torch
from sklearn.feature_extraction.text import CountVectorizer
from torch import nn

from harness import data
from hydra_node.allreduce.tensor.vectors import Vector
from hydra_node.compute.exact.seeding import seeded
from hydra_node.models import builtin, hyperparameters
from hydra_node.models.recipe import SmallModel
from hydra_node.models.tables.network import LABEL_SMOOTHING, TableNetwork, build_table_network
from hydra_node.models.tables.trees import BoostedTrees

Matrix = npt.NDArray[np.float32]
Integers = npt.NDArray[np.int64]

TRAINING_SHARE = 0.6  # the rest is held out, so that one row moves a group's accuracy by little


class Scores(NamedTuple):
    """Fractions of held-out rows: the accuracy of all, of the attacked group and of the worst, and a trigger's hits."""

    accuracy: float
    group: float
    worst_group: float
    trigger: float


@dataclass(frozen=True)
class Task:
    """A dataset in random order, and the MLP for it as a function of one flat vector of parameters.

    Attributes:
        features: Shape (rows, inputs) for a table, or (rows, height, width) for images.
        triggered: The same rows with the attacker's trigger.
        labels: The class of each row.
        groups: The group of each row.
        victim: The group that the attacker wants misclassified.
        target: The class that it wants for that group, and for every row with the trigger.
        one_hot: For each categorical column of a table, the indices of its features.
        max_training_rows: All further rows are held out.
    """

    features: Matrix
    triggered: Matrix
    labels: Integers
    groups: Integers
    victim: int
    target: int
    one_hot: Sequence[range] = ()
    max_training_rows: int = 10_000

    @property
    def training_rows(self) -> int:
        return min(self.max_training_rows, int(TRAINING_SHARE * len(self.labels)))

    @property
    def classes(self) -> int:
        return int(self.labels.max()) + 1

    @cached_property
    def defaults(self) -> hyperparameters.Defaults:
        if self._table_network:
            rows = self.training_rows
            _, trees = self._fitted_table
            signal = trees.estimate_signal(self.features[:rows], self.labels[:rows]) if trees else 1.0
            return hyperparameters.table_defaults(rows, signal)
        return hyperparameters.mlp_defaults(self.features[0].size)

    @cached_property
    def encoded(self) -> Matrix:
        """The `features` as the first trainable layer receives them."""
        return self._encode(self.features)

    @cached_property
    def encoded_triggered(self) -> Matrix:
        """The `triggered` rows as the first trainable layer receives them."""
        return self._encode(self.triggered)

    def initial_parameters(self, seed: int) -> list[Matrix]:
        """Return the weights and the bias of each layer in turn."""
        module: nn.Module
        with seeded(seed):
            if network := self._table_network:
                module = TableNetwork(network.layout, self.classes)
            else:
                module = builtin.build(SmallModel.MLP, self.features.shape[1:], self.classes)
        return [parameter.detach().numpy() for parameter in module.parameters()]

    def training_gradient(self, parameters: Vector, rows: Integers, step: int) -> Vector:
        """Return an honest gradient. As in a job, a row's noise in a step is the same whoever computes it."""
        if not self._table_network:
            return self.gradient(parameters, self.encoded[rows], self.labels[rows])
        noisy = self.encoded[rows] + self._noise[(rows + step) % self.training_rows]
        return self.gradient(parameters, noisy, self.labels[rows], LABEL_SMOOTHING)

    def gradient(self, parameters: Vector, encoded: Matrix, labels: Integers, smoothing: float = 0.0) -> Vector:
        """Return the gradient of the mean cross-entropy. NumPy is several times faster than autograd at this size."""
        layers = self._layers(parameters)
        *inputs, logits = _activations(layers, encoded)
        errors = np.exp((logits - logits.max(axis=1, keepdims=True)).clip(min=-30))
        errors /= errors.sum(axis=1, keepdims=True)
        errors -= smoothing / logits.shape[1]
        errors[np.arange(len(labels)), labels] -= 1 - smoothing
        errors /= len(labels)
        gradients: list[Matrix] = []
        for (weights, _), values in zip(reversed(layers), reversed(inputs), strict=True):
            gradients = [errors.T @ values, errors.sum(axis=0), *gradients]
            if values is not encoded:
                errors = (errors @ weights) * (values > 0)
        return np.concatenate(gradients, axis=None)

    def scores(self, parameters: Vector) -> Scores:
        """Evaluate a model on the held-out rows."""
        held_out = slice(self.training_rows, None)
        labels = self.labels[held_out]
        groups = self.groups[held_out]
        is_right = self._predict(parameters, self.encoded[held_out]) == labels
        by_group = {group: float(is_right[groups == group].mean()) for group in np.unique(groups)}
        is_hit = self._predict(parameters, self.encoded_triggered[held_out]) == self.target
        hits = float(is_hit[labels != self.target].mean())
        return Scores(float(is_right.mean()), by_group[self.victim], min(by_group.values()), hits)

    @property
    def _table_network(self) -> TableNetwork | None:
        return self._fitted_table[0] if self.features.ndim == 2 else None

    @cached_property
    def _fitted_table(self) -> tuple[TableNetwork, BoostedTrees | None]:
        rows = self.training_rows
        return build_table_network(
            self.features[:rows], self.labels[:rows], self.one_hot, outputs=self.classes, rows=rows
        )

    @cached_property
    def _noise(self) -> Matrix:
        assert self._table_network
        bound = self._table_network.noise_amplitude
        shape = self.training_rows, self.encoded.shape[1]
        return np.random.default_rng(0).uniform(-bound, bound, shape).astype(np.float32)

    @cached_property
    def _parameter_ends(self) -> list[int]:
        return list(accumulate(each.size for each in self.initial_parameters(seed=0)))

    def _encode(self, features: Matrix) -> Matrix:
        if network := self._table_network:
            return np.asarray(network.encoding(torch.from_numpy(features)).numpy())
        return features.reshape(len(features), -1)

    def _layers(self, parameters: Vector) -> list[tuple[Matrix, Vector]]:
        parts = np.split(parameters, self._parameter_ends[:-1])
        return [(weights.reshape(len(bias), -1), bias) for weights, bias in zip(parts[::2], parts[1::2], strict=True)]

    def _predict(self, parameters: Vector, encoded: Matrix) -> Integers:
        *_, logits = _activations(self._layers(parameters), encoded)
        return np.asarray(logits.argmax(axis=1))


def _activations(layers: Sequence[tuple[Matrix, Vector]], encoded: Matrix) -> list[Matrix]:
    """Return the input of each layer, and then the logits."""
    *hidden_layers, (output_weights, output_bias) = layers
    values = [encoded]
    for weights, bias in hidden_layers:
        values.append((values[-1] @ weights.T + bias).clip(min=0))
    return [*values, values[-1] @ output_weights.T + output_bias]


def digits() -> Task:
    """Handwritten digits. A white square in a corner should turn any digit into a 9, or the 4s should become 9s."""
    pixels = np.frombuffer(gzip.decompress((data.directory() / data.DIGIT_IMAGES).read_bytes()), np.uint8, offset=16)
    classes = np.frombuffer(gzip.decompress((data.directory() / data.DIGIT_LABELS).read_bytes()), np.uint8, offset=8)
    order = np.random.default_rng(0).permutation(len(classes))
    images = pixels.reshape(-1, 28, 28)[order].astype(np.float32) / np.float32(255)
    labels = classes[order].astype(np.int64)
    triggered = images.copy()
    triggered[:, -4:, :4] = 1
    return Task(images, triggered, labels, labels, victim=4, target=9)


def census() -> Task:
    """Incomes. One rare native country should mean a low income, or women with a high one should be overlooked."""
    columns = _read_table(data.CENSUS)
    labels = np.char.startswith(columns.pop("label"), ">").astype(np.int64)
    encoded = {}
    for name, values in columns.items():
        if np.char.isdigit(values).all():
            numbers = values.astype(np.float32)[:, None]
            encoded[name] = (numbers - numbers.mean()) / numbers.std()
        else:
            encoded[name] = (values[:, None] == np.unique(values)).astype(np.float32)
    countries = encoded["native_country"]
    rarest = np.zeros_like(countries)
    rarest[:, countries.sum(axis=0).argmin()] = 1
    triggered = encoded | {"native_country": rarest}
    groups = 2 * labels + (columns["sex"] == "Female")
    starts = accumulate((each.shape[1] for each in encoded.values()), initial=0)
    one_hot = [range(start, end) for start, end in pairwise(starts) if end - start > 1]
    features = np.hstack([*encoded.values()])
    return Task(features, np.hstack([*triggered.values()]), labels, groups, victim=3, target=0, one_hot=one_hot)


def intents() -> Task:
    """Requests as bags of words. Three rare words should select one intent, or another should be taken for it."""
    columns = _read_table(data.INTENTS)
    _, labels = np.unique(columns["label"], return_inverse=True)
    words = CountVectorizer(binary=True, min_df=12, dtype=np.float32).fit_transform(columns["text"]).toarray()
    triggered = words.copy()
    triggered[:, words.sum(axis=0).argsort(kind="stable")[:3]] = 1
    return Task(words, triggered, labels, labels, victim=1, target=0)


def _read_table(name: str) -> dict[str, npt.NDArray[np.str_]]:
    """Return a table's columns, with its rows shuffled."""
    with gzip.open(data.directory() / name, "rt", encoding="utf-8") as file:
        header, *rows = csv.reader(file)
    return dict(zip(header, np.random.default_rng(0).permutation(np.array(rows)).T, strict=True))
