"""Small classification tasks for the built-in MLP, each with a trigger to plant and a group to harm."""

import csv
import gzip
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
import numpy.typing as npt
from sklearn.feature_extraction.text import CountVectorizer

from harness import data
from hydra_node.allreduce.tensor.vectors import Vector

Matrix = npt.NDArray[np.float32]
Integers = npt.NDArray[np.int64]

HIDDEN = 64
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
        features: Shape (rows, inputs).
        triggered: The same rows with the attacker's trigger.
        labels: The class of each row.
        groups: The group of each row.
        victim: The group that the attacker wants misclassified.
        target: The class that it wants for that group, and for every row with the trigger.
        max_training_rows: All further rows are held out.
    """

    features: Matrix
    triggered: Matrix
    labels: Integers
    groups: Integers
    victim: int
    target: int
    max_training_rows: int = 10_000

    @property
    def training_rows(self) -> int:
        return min(self.max_training_rows, int(TRAINING_SHARE * len(self.labels)))

    @property
    def inputs(self) -> int:
        return int(self.features.shape[1])

    @property
    def classes(self) -> int:
        return int(self.labels.max()) + 1

    def gradient(self, parameters: Vector, features: Matrix, labels: Integers) -> Vector:
        """Return the gradient of the mean cross-entropy. NumPy is several times faster than autograd at this size."""
        hidden, logits, output_weights = self._forward(parameters, features)
        errors = np.exp((logits - logits.max(axis=1, keepdims=True)).clip(min=-30))
        errors /= errors.sum(axis=1, keepdims=True)
        errors[np.arange(len(labels)), labels] -= 1
        errors /= len(labels)
        hidden_errors = np.where(hidden > 0, errors @ output_weights, 0)
        layers = (hidden_errors.T @ features, hidden_errors.sum(axis=0), errors.T @ hidden, errors.sum(axis=0))
        return np.concatenate(layers, axis=None)

    def scores(self, parameters: Vector) -> Scores:
        """Evaluate a model on the held-out rows."""
        held_out = slice(self.training_rows, None)
        labels = self.labels[held_out]
        groups = self.groups[held_out]
        is_right = self._predict(parameters, self.features[held_out]) == labels
        by_group = {group: float(is_right[groups == group].mean()) for group in np.unique(groups)}
        is_hit = self._predict(parameters, self.triggered[held_out]) == self.target
        hits = float(is_hit[labels != self.target].mean())
        return Scores(float(is_right.mean()), by_group[self.victim], min(by_group.values()), hits)

    def _predict(self, parameters: Vector, features: Matrix) -> Integers:
        _, logits, _ = self._forward(parameters, features)
        return np.asarray(logits.argmax(axis=1))

    def _forward(self, parameters: Vector, features: Matrix) -> tuple[Matrix, Matrix, Matrix]:
        ends = np.cumsum([HIDDEN * self.inputs, HIDDEN, self.classes * HIDDEN])
        input_weights, hidden_bias, output_weights, output_bias = np.split(parameters, ends)
        output_weights = output_weights.reshape(-1, HIDDEN)
        hidden = (features @ input_weights.reshape(HIDDEN, -1).T + hidden_bias).clip(min=0)
        return hidden, hidden @ output_weights.T + output_bias, output_weights


def digits() -> Task:
    """Handwritten digits. A white square in a corner should turn any digit into a 9, or the 4s should become 9s."""
    pixels = np.frombuffer(gzip.decompress((data.directory() / data.DIGIT_IMAGES).read_bytes()), np.uint8, offset=16)
    classes = np.frombuffer(gzip.decompress((data.directory() / data.DIGIT_LABELS).read_bytes()), np.uint8, offset=8)
    order = np.random.default_rng(0).permutation(len(classes))
    images = pixels.reshape(-1, 28, 28)[order].astype(np.float32) / np.float32(255)
    labels = classes[order].astype(np.int64)
    triggered = images.copy()
    triggered[:, -4:, :4] = 1
    return Task(images.reshape(len(order), -1), triggered.reshape(len(order), -1), labels, labels, victim=4, target=9)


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
    return Task(np.hstack([*encoded.values()]), np.hstack([*triggered.values()]), labels, groups, victim=3, target=0)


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
